"""Converts between the SDK's errors and those of Starlette, Flask and Django. It uses only the modules that the program has loaded."""

import sys
from collections.abc import Mapping
from typing import Any

from pydantic_core import to_json

from ._caller import Refused
from ._wire import FunkError

DJANGO_STATUSES = {
    "django.http.Http404": 404,
    "django.core.exceptions.PermissionDenied": 403,
    "django.core.exceptions.BadRequest": 400,
    "django.core.exceptions.SuspiciousOperation": 400,
}


def loaded(name: str) -> Any:
    """The class of this name, or else an empty tuple, of which nothing is an instance."""
    module, _, attribute = name.rpartition(".")
    return getattr(sys.modules.get(module), attribute, ())


def _with_detail(status: int, detail: object) -> FunkError:
    return FunkError(status, detail) if isinstance(detail, str) else FunkError(status, to_json(detail, fallback=str).decode(), is_json=True)


def with_status(error: Any) -> FunkError | None:
    """The status and the text of an exception, if it has a status."""
    if isinstance(error, FunkError):
        return error
    if isinstance(error, (loaded("starlette.exceptions.HTTPException"), loaded("rest_framework.exceptions.APIException"))):
        return _with_detail(error.status_code, error.detail)
    if isinstance(error, loaded("werkzeug.exceptions.HTTPException")):
        if (response := error.response) is not None:
            return FunkError(error.code or response.status_code, response.get_data().decode(errors="replace"), is_json=response.is_json)
        return _with_detail(error.code or 500, error.description or error.name)
    for name, status in DJANGO_STATUSES.items():
        if isinstance(error, loaded(name)):
            return FunkError(status, str(error) or type(error).__name__)
    return None


def not_found(request: Mapping[str, Any], text: str) -> Any:
    """The exception that the request's framework turns into 404. Any other would be logged as a crash."""
    if "werkzeug.request" in request:
        return loaded("werkzeug.exceptions.NotFound")(text)
    if "starlette.exception_handlers" in request:
        return loaded("starlette.exceptions.HTTPException")(404, text)
    if http404 := loaded("django.http.Http404"):
        return http404(text)
    return Refused(404, text)
