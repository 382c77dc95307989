"""Responds with its name, the key that Starlette finds, and the one that the proxy found."""

import os

import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route


async def describe(request: Request) -> JSONResponse:
    found = {
        "path": request.path_params.get("key"),
        "query": request.query_params.get("id"),
        "header": request.headers.get("x-user"),
        "cookie": request.cookies.get("user"),
    }
    return JSONResponse([os.environ["NAME"], found[request.path_params["place"]] or "", request.headers.get("funk-key", "")])


app = Starlette(routes=[Route(rule, describe) for rule in ["/{place}", "/{place}/{key}", "/{place}/{key}/{rest:path}"]])
uvicorn.run(app, host="127.0.0.1", port=int(os.environ["PORT"]), log_level="warning")
