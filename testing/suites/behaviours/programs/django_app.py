"""The table's program on Django."""

from collections.abc import Callable
from typing import Any

import uvicorn
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponseRedirect, JsonResponse
from django.urls import path
from django.utils.deprecation import MiddlewareMixin
from funk_cluster import Entity, Kind
from funk_cluster.asgi import FunkMiddleware
from python_kinds import KINDS, PORT, ROUTES, Redirect, run


class ErrorHandler(MiddlewareMixin):  # type: ignore[misc]
    def process_exception(self, request: Any, error: Exception) -> Any:
        return HttpResponseRedirect("/", status=303) if isinstance(error, Redirect) else None


def endpoint(kind: Kind[Any] | None, view: Callable[..., object]) -> Callable[..., Any]:
    def respond(entity: Entity[Any] | None, request: Any, **parameters: str) -> Any:
        return JsonResponse(run(view, entity, parameters, request.method, request.body, request.headers.get("x-user", "")), safe=False)

    return kind.view("key")(respond) if kind else lambda request, **parameters: respond(None, request, **parameters)


urlpatterns = [path(route[1:].replace("{", "<").replace("}", ">"), endpoint(kind, view)) for _, route, kind, view in ROUTES]
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"], SECRET_KEY="test", MIDDLEWARE=[f"{__name__}.ErrorHandler"])
uvicorn.run(FunkMiddleware(get_asgi_application(), KINDS), port=PORT, log_level="warning", lifespan="off")
