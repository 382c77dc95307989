"""The table's program on FastAPI."""

from collections.abc import Callable
from typing import Annotated, Any

import uvicorn
from fastapi import Depends, FastAPI, Request
from fastapi.responses import JSONResponse, RedirectResponse
from funk_cluster import Kind
from funk_cluster.fastapi import install
from python_kinds import KINDS, PORT, ROUTES, Redirect, run

app = FastAPI()
install(app, KINDS)
app.add_exception_handler(Redirect, lambda *_: RedirectResponse("/", 303))


async def read_body(request: Request) -> bytes:
    return await request.body()


def endpoint(kind: Kind[Any] | None, view: Callable[..., object]) -> Callable[..., JSONResponse]:
    dependency = kind.keyed_by("key") if kind else Depends(lambda: None)

    def respond(request: Request, body: Annotated[bytes, Depends(read_body)], entity: Any = dependency) -> JSONResponse:
        return JSONResponse(run(view, entity, request.path_params, request.method, body, request.headers.get("x-user", "")))

    return respond


for methods, path, kind, view in ROUTES:
    app.add_api_route(path, endpoint(kind, view), methods=methods)
uvicorn.run(app, port=PORT, log_level="warning")
