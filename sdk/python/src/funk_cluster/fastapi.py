"""Dependencies for FastAPI. They need `install(app)`, or `app.add_middleware(FunkMiddleware)`.

A dependency cannot send the changes itself: its exit code runs after the response has left.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Annotated, Any
from uuid import UUID

from anyio.to_thread import current_default_thread_limiter
from fastapi import Depends, FastAPI, HTTPException, Request
from fastapi.requests import HTTPConnection
from fastapi.responses import JSONResponse
from pydantic import BeforeValidator
from starlette.middleware.errors import ServerErrorMiddleware
from starlette.types import ASGIApp

from . import _entity
from ._caller import check_caller
from ._calls import CallError
from ._codec import load
from ._collections import LogEnded, LogTrimmed
from ._endpoints import dependants, parameters
from ._exceptions import async_discarding
from ._keys import advice, canonical, is_spelling_of
from ._kind import Kind, by_name
from ._messages import look_alikes
from ._query import QueryError
from ._rejections import own_error
from ._response import SESSION, refuse_key, session_of
from ._routes import DECLARATION, Declaration
from ._session import Session
from ._typing import V
from ._wire import FunkError, Steps, T
from .asgi import FunkMiddleware

__all__ = ["AsyncEntity", "Entity", "FunkMiddleware", "Message", "Value", "install"]

# A path such as `/{id:int}` has converted its parameter already.
_Key = Annotated[str, BeforeValidator(lambda key: str(key))]


def install(app: FastAPI, kinds: Iterable[Kind] = ()) -> None:
    """Gives the requests of `app` their entities, and runs the handlers of `kinds`, outside all middleware, whenever that is added.

    A `CallError`, `QueryError`, `LogEnded` or `LogTrimmed` that a route does not catch becomes a response with its status.
    So does a `FunkError` that the program raises.
    """
    kinds, build = by_name(kinds).values(), app.build_middleware_stack

    def build_with_funk() -> ASGIApp:
        # OpenTelemetry's instrumentation works only if this one stays outermost.
        if isinstance(stack := build(), ServerErrorMiddleware):
            stack.app = FunkMiddleware(stack.app, kinds)
            return stack
        return FunkMiddleware(stack, kinds)

    app.build_middleware_stack = build_with_funk  # type: ignore[method-assign]
    for error in (CallError, QueryError, LogEnded, LogTrimmed):
        app.exception_handlers.setdefault(error, _respond)
    app.exception_handlers.setdefault(FunkError, _respond_if_own)


async def _respond_if_own(connection: HTTPConnection, error: FunkError) -> JSONResponse:
    if not (400 <= error.status < 600 and own_error(error)):
        raise error
    return await _respond(connection, error)


async def _respond(connection: HTTPConnection, error: FunkError) -> JSONResponse:
    if error.status == 500 or connection.scope["type"] != "http":
        raise error
    return JSONResponse({"detail": error.detail}, error.status)


def _spellings(connection: HTTPConnection, key: str) -> Iterator[str]:
    """The canonical spelling of the key for each parameter that reads it, in the endpoint or in any of its dependencies."""
    # In newer versions of FastAPI, only this context has the parameters and dependencies that `include_router` adds.
    route = connection.scope.get("route")
    context = connection.scope.get("fastapi", {}).get("effective_route_context")
    if getattr(context, "original_route", None) is route and getattr(context, "dependant", None):
        route = context
    readers = [*dependants(route.dependant)] if route and hasattr(route, "dependant") else []
    declared = {(one.source, one.name) for reader in readers if hasattr(reader.call, DECLARATION) for one in parameters(reader)}
    # Without a kind nothing names the key, so it is whichever parameter of the path has its text.
    path = {} if declared else connection.path_params
    yield from (str(value) for value in path.values() if isinstance(value, int | UUID) and is_spelling_of(key, value))
    places = declared or {("path", name) for name, value in path.items() if value == key}
    for reader in readers:
        for parameter in parameters(reader):
            if (parameter.source, parameter.name) in places and (declared or parameter.field.annotation not in (float, bool)):
                yield canonical(parameter, key)


async def _session(connection: HTTPConnection) -> AsyncIterator[Session]:
    session, loop = session_of(connection.scope), asyncio.get_running_loop()
    # Timers, messages and jobs still reach what is stored under another spelling.
    if session.caller == "client":
        for spelling in _spellings(connection, session.key):
            if spelling != session.key:
                refuse_key(connection.scope, session, advice(spelling))

    async def run_for_thread(steps: Steps[T]) -> T:
        # The holder of a lock may need a thread again, to validate its response. So one that waits does not count against the pool.
        pool = current_default_thread_limiter()
        pool.total_tokens += 1
        try:
            return await session.arun_for_thread(steps)
        finally:
            pool.total_tokens -= 1

    session.runner = lambda steps: asyncio.run_coroutine_threadsafe(run_for_thread(steps), loop).result()
    async with async_discarding(session):
        yield session


async def _sync_entity(session: Annotated[Session, Depends(_session)]) -> _entity.Entity:
    return _entity.Entity(session)


async def _async_entity(session: Annotated[Session, Depends(_session)]) -> _entity.AsyncEntity:
    return _entity.AsyncEntity(session)


Entity = Annotated[_entity.Entity[V], Depends(_sync_entity)]
"""The request's entity, as a parameter of a `def` handler."""

AsyncEntity = Annotated[_entity.AsyncEntity[V], Depends(_async_entity)]
"""The request's entity, as a parameter of an `async def` handler."""


def _keyed_entity(kind: Kind, declaration: Declaration, source: Any, sync: bool | None) -> Any:
    async def entity(**found: Any) -> _entity.Entity | _entity.AsyncEntity:
        scope = found["funk_connection"].scope
        session = session_of(scope, kind, found[declaration.parameter])
        endpoint = scope.get("endpoint")
        is_async = inspect.iscoroutinefunction(endpoint) or inspect.isasyncgenfunction(endpoint) if sync is None else not sync
        return (_entity.AsyncEntity if is_async else _entity.Entity)(session)

    # As a parameter of the dependency, the key is in the OpenAPI document even if the handler does not take it.
    annotations = {
        declaration.parameter: _Key if source is None else Annotated[_Key, source],
        "funk_connection": HTTPConnection,
        "funk_session": Annotated[Session, Depends(_session)],
    }
    signature = [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, annotation=hint) for name, hint in annotations.items()]
    entity.__signature__ = inspect.Signature(signature)  # type: ignore[attr-defined]
    setattr(entity, DECLARATION, declaration)
    return Depends(entity)


def _keyed_value(kind: Kind, declaration: Declaration, source: Any) -> Any:
    if kind.model is None:
        raise ValueError(f"{kind} has no model; give it one, or use keyed_by()")

    async def value(entity: Annotated[_entity.AsyncEntity, _keyed_entity(kind, declaration, source, False)]) -> Any:
        return await entity.get(kind.model)

    return Depends(value)


def Value(model: type[Any], default: Any = ...) -> Any:
    """The dependency for `entity.get(model, default)`: `cart: Annotated[Cart, Value(Cart)]`. Changes in place are stored."""

    async def value(entity: AsyncEntity) -> Any:
        return await entity.get(model, default)

    return Depends(value)


def Message(model: Any) -> Any:
    """The dependency for the message that is posted to `--inbox`. `model` may be a union. Any other request gets 403."""
    if pair := look_alikes(model):
        raise TypeError(f"a {pair[1]} would arrive as a {pair[0]}, which has the same fields; send them to the handlers of a Kind")

    async def message(request: Request) -> Any:
        # Only a request of the program's own proxy has a session.
        if not (session := request.scope.get(SESSION)):
            raise HTTPException(403, "this handler accepts only a message that the proxy posts to FunkMiddleware")
        check_caller(session.caller, "message")
        return load(model, await request.body())

    return Depends(message)
