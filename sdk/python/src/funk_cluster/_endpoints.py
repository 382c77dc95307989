"""Finds the endpoints of a FastAPI, Starlette, Flask or Django application. It imports none of them."""

import re
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from ._routes import DECLARATION, Endpoint

# The attributes under which middleware and bound methods keep the application, and how many layers are searched.
WRAPPED = ("__self__", "app", "application", "wsgi_app", "__wrapped__")
MAX_LAYERS = 64
SOURCES = ("path", "query", "header", "cookie")


def endpoints_of(app: Any, prefix: str = "") -> Iterator[Endpoint]:
    for _ in range(MAX_LAYERS):
        if hasattr(app, "url_map"):
            return (_view(prefix + _with_braces(rule.rule), app.view_functions.get(rule.endpoint)) for rule in app.url_map.iter_rules())
        if hasattr(app, "routes"):
            return _of_starlette(app.routes, prefix)
        if hasattr(app, "resolve_request") and (urls := sys.modules.get("django.urls")):
            return _of_django(urls.get_resolver().url_patterns, f"{prefix}/")
        app = next((getattr(app, name) for name in WRAPPED if hasattr(app, name)), None)
    return iter(())


def dependants(root: Any) -> Iterator[Any]:
    """An endpoint of FastAPI, and all its dependencies."""
    yield root
    for dependency in root.dependencies:
        yield from dependants(dependency)


@dataclass(frozen=True)
class Parameter:
    """A parameter of FastAPI, by its name in the request."""

    source: str
    name: str
    # Pydantic's `FieldInfo`. For a member of a model of parameters, also that model and the member's name in it.
    field: Any
    model: Any = None
    attribute: str = ""


def parameters(dependant: Any) -> Iterator[Parameter]:
    for source in SOURCES:
        for parameter in getattr(dependant, f"{source}_params"):
            model = parameter.field_info.annotation
            is_model = hasattr(model, "model_fields") and not model.__pydantic_root_model__
            for attribute, field in (model.model_fields if is_model else {parameter.alias: parameter.field_info}).items():
                name = field.validation_alias if isinstance(field.validation_alias, str) else attribute
                if source == "header":
                    name = (name.replace("_", "-") if is_model else name).lower()
                yield Parameter(source, name, field, model if is_model else None, attribute)


def _view(path: str, view: object) -> Endpoint:
    declaration = getattr(view, DECLARATION, None)
    return Endpoint(path, declaration, "path", declaration.parameter) if declaration else Endpoint(path)


def _with_braces(path: str) -> str:
    return re.sub(r"<(?:([^>]*):)?(\w+)>", lambda found: f"{{{found[2]}{':path' * (found[1] == 'path')}}}", path)


def _of_starlette(routes: Iterable[Any], prefix: str) -> Iterator[Endpoint]:
    # Newer versions of FastAPI keep an included router as one entry.
    flatten: Any = getattr(sys.modules.get("fastapi.routing"), "iter_route_contexts", iter)
    for route in flatten(routes):
        path = prefix + (getattr(route, "path", None) or "")
        yield _view(path, getattr(route, "endpoint", None))
        if hasattr(route, "routes"):
            yield from endpoints_of(route.app, path)
        elif root := getattr(route, "dependant", None):
            for dependant in dependants(root):
                if declaration := getattr(dependant.call, DECLARATION, None):
                    for key in parameters(dependant):
                        yield Endpoint(path, declaration, key.source, key.name)


def _of_django(patterns: Iterable[Any], prefix: str) -> Iterator[Endpoint]:
    for entry in patterns:
        # `i18n_patterns` begins with the language, and `re_path` has named groups.
        text = "*/" if getattr(entry.pattern, "prefix_default_language", False) else str(entry.pattern)
        path = prefix + _with_braces(re.sub(r"\(\?P(<\w+>)[^()]*\)|^\^|(?:/\?)?\$$", r"\1", text))
        if hasattr(entry, "url_patterns"):
            yield from _of_django(entry.url_patterns, path)
        else:
            yield _view(path, entry.callback)
