"""The table's program on Starlette."""

from collections.abc import Callable
from functools import partial
from typing import Any

import uvicorn
from anyio import from_thread
from funk_cluster import Entity, Kind
from funk_cluster.asgi import FunkMiddleware
from python_kinds import KINDS, PORT, ROUTES, Redirect, run
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, RedirectResponse
from starlette.routing import Route


def endpoint(kind: Kind[Any] | None, view: Callable[..., object]) -> Callable[..., JSONResponse]:
    def respond(entity: Entity[Any] | None, request: Request) -> JSONResponse:
        body = from_thread.run(request.body)
        return JSONResponse(run(view, entity, request.path_params, request.method, body, request.headers.get("x-user", "")))

    return kind.view("key")(respond) if kind else partial(respond, None)


app = Starlette(routes=[Route(path, endpoint(kind, view), methods=methods) for methods, path, kind, view in ROUTES])
app.add_exception_handler(Redirect, lambda *_: RedirectResponse("/", 303))
uvicorn.run(FunkMiddleware(app, KINDS), port=PORT, log_level="warning")
