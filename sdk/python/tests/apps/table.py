"""Frameworks with their usual middleware. `/table/KEY/FRAMEWORK/MIDDLEWARE/ORDER/ACTION` runs the action in such an application."""

import asyncio
import functools
import gzip
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from django.utils.deprecation import MiddlewareMixin
from funk_cluster import Entity, asgi, wsgi

Whole = tuple[int, list[tuple[str, str]], bytes]

# Each makes a new response, without the headers that it does not know.
REWRITES: dict[str, Callable[[int, bytes], Whole]] = {
    "compression": lambda status, body: (status, [("content-encoding", "gzip")], gzip.compress(body)),
    "cors": lambda status, body: (status, [("access-control-allow-origin", "*")], body),
    "etag": lambda status, body: (304, [("etag", '"same"')], b"") if status == 200 else (status, [], body),
    "envelope": lambda status, body: (status, [], b'{"data":%b}' % body),
    "errors": lambda status, body: (200, [], body),
}
DJANGO_MIDDLEWARE = {"compression": ["django.middleware.gzip.GZipMiddleware"], "etag": ["django.middleware.http.ConditionalGetMiddleware"]}
DJANGO_MIDDLEWARE["errors"] = [f"{__name__}.ErrorHandler"]


class Handled(Exception):
    """An error handler of the framework turns it into a success."""


def act(entity: Entity, action: str) -> str:
    count = entity.get(int) + 1
    if action != "value":
        # The read sends the row ahead of the value.
        entity.map("seats", int).put(str(count), count)
        entity.map("seats", int).length()
    entity.set(count)
    if action == "fail":
        raise RuntimeError("deliberate")
    if action == "handled":
        raise Handled
    # Long enough to be compressed.
    return "1" * 1000


class ErrorHandler(MiddlewareMixin):  # type: ignore[misc]
    def process_exception(self, request: Any, error: Exception) -> Any:
        return HttpResponse() if isinstance(error, Handled) else None


def django_view(request: Any, rest: str) -> Any:
    entity = asgi.sync_entity(request.scope) if hasattr(request, "scope") else wsgi.entity(request.META)
    return HttpResponse(act(entity, rest.rpartition("/")[2]), headers={"etag": '"same"'})


urlpatterns = [path("table/<path:rest>", django_view)]


def configure_django(**options: Any) -> None:
    settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"], SECRET_KEY="test", **options)


def django(middleware: str, build: Callable[[], Any]) -> Any:
    if not settings.configured:
        configure_django()
    settings.MIDDLEWARE = DJANGO_MIDDLEWARE.get(middleware, [])
    return build()


def around_asgi(app: Any, middleware: str) -> Any:
    async def rewrite(scope: Any, receive: Any, send: Any) -> None:
        messages: asyncio.Queue[Any] = asyncio.Queue()
        await app(scope, receive, messages.put)
        head, *chunks = (messages.get_nowait() for _ in range(messages.qsize()))
        status, headers, body = REWRITES[middleware](head["status"], b"".join(chunk.get("body", b"") for chunk in chunks))
        await send({"type": "http.response.start", "status": status, "headers": [(n.encode(), v.encode()) for n, v in headers]})
        await send({"type": "http.response.body", "body": body})

    return rewrite


def around_wsgi(app: Any, middleware: str) -> Any:
    def rewrite(environ: Any, start_response: Any) -> list[bytes]:
        statuses = []
        body = b"".join(app(environ, lambda status, *_: statuses.append(int(status[:3]))))
        status, headers, body = REWRITES[middleware](statuses[-1], body)
        start_response(f"{status} X", headers)
        return [body]

    return rewrite


def fastapi(middleware: str, order: str) -> Any:
    from fastapi import FastAPI, Request, Response
    from fastapi.middleware.cors import CORSMiddleware
    from fastapi.middleware.gzip import GZipMiddleware
    from funk_cluster.fastapi import Entity, install

    app = FastAPI()
    app.add_exception_handler(Handled, lambda *_: Response())

    @app.get("/table/{rest:path}")
    def view(entity: Entity, rest: str) -> Response:
        return Response(act(entity, rest.rpartition("/")[2]))

    async def rewrite(request: Request, call_next: Any) -> Response:
        try:
            response = await call_next(request)
        except RuntimeError:
            response = None
        whole = (response.status_code, b"".join([chunk async for chunk in response.body_iterator])) if response else (500, b"")
        status, headers, body = REWRITES[middleware](*whole)
        return Response(body, status, dict(headers))

    if order == "installed":
        install(app)
    elif order == "outside":
        app.add_middleware(asgi.FunkMiddleware)
    if middleware == "compression":
        app.add_middleware(GZipMiddleware)
    elif middleware == "cors":
        app.add_middleware(CORSMiddleware, allow_origins=["*"])
    else:
        app.middleware("http")(rewrite)
    if order == "inside":
        app.add_middleware(asgi.FunkMiddleware)
    return app


def starlette() -> Any:
    from starlette.applications import Starlette
    from starlette.responses import Response
    from starlette.routing import Route

    def view(request: Any) -> Response:
        return Response(act(asgi.sync_entity(request.scope), request.path_params["rest"].rpartition("/")[2]))

    handlers: dict[Any, Any] = {Handled: lambda *_: Response()}
    app = Starlette(routes=[Route("/table/{rest:path}", view)], exception_handlers=handlers)

    async def without_raising(scope: Any, receive: Any, send: Any) -> None:
        # Starlette raises the exception again after its response.
        with suppress(RuntimeError):
            await app(scope, receive, send)

    return without_raising


def flask() -> Any:
    from flask import Flask, request

    app = Flask(__name__)
    app.register_error_handler(Handled, lambda _: "")
    app.get("/table/<path:rest>")(lambda rest: act(wsgi.entity(request.environ), rest.rpartition("/")[2]))
    return app


@functools.cache
def row(framework: str, middleware: str, order: str) -> Any:
    """`order` is the place of the middleware, seen from the SDK's."""
    if framework == "fastapi":
        return fastapi(middleware, order)
    sdk: Any = asgi if framework in ("starlette", "django-asgi") else wsgi
    around = around_asgi if sdk is asgi else around_wsgi
    build = {"flask": flask, "starlette": starlette}.get(framework)
    app = build() if build else django(middleware, get_asgi_application if sdk is asgi else get_wsgi_application)
    return around(sdk.FunkMiddleware(app), middleware) if order == "outside" else sdk.FunkMiddleware(around(app, middleware))


def app_for(path: str) -> Any:
    return row(*path.split("/")[3:6])
