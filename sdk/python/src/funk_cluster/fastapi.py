"""Dependencies for FastAPI. They need `install(app)`, or `app.add_middleware(FunkMiddleware)`.

A dependency cannot send the changes itself: its exit code runs after the response has left.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Iterable
from typing import Annotated, Any

from anyio.to_thread import current_default_thread_limiter
from fastapi import Depends, FastAPI, Request
from fastapi.requests import HTTPConnection
from fastapi.responses import JSONResponse
from starlette.middleware.errors import ServerErrorMiddleware
from starlette.types import ASGIApp

from . import _entity
from ._caller import caller_of, check_caller
from ._codec import load
from ._kind import Kind, by_name
from ._messages import CallError, look_alikes
from ._query import QueryError
from ._response import session_of
from ._session import Session
from ._wire import FunkError, Steps, T
from .asgi import FunkMiddleware

__all__ = ["AsyncEntity", "Entity", "FunkMiddleware", "Message", "Value", "install"]


def install(app: FastAPI, kinds: Iterable[Kind] = ()) -> None:
    """Gives the requests of `app` their entities, and runs the handlers of `kinds`, outside all middleware, whenever that is added.

    A `CallError` or a `QueryError` that a route does not catch becomes a response with its status.
    """
    kinds, build = by_name(kinds).values(), app.build_middleware_stack

    def build_with_funk() -> ASGIApp:
        # OpenTelemetry's instrumentation works only if this one stays outermost.
        if isinstance(stack := build(), ServerErrorMiddleware):
            stack.app = FunkMiddleware(stack.app, kinds)
            return stack
        return FunkMiddleware(stack, kinds)

    app.build_middleware_stack = build_with_funk  # type: ignore[method-assign]
    for error in (CallError, QueryError):
        app.exception_handlers.setdefault(error, _respond)


async def _respond(connection: HTTPConnection, error: FunkError) -> JSONResponse:
    if error.status == 500 or connection.scope["type"] != "http":
        raise error
    return JSONResponse({"detail": error.message}, error.status)


async def _session(connection: HTTPConnection) -> AsyncIterator[Session]:
    session, loop = session_of(connection.scope), asyncio.get_running_loop()

    async def run_for_thread(steps: Steps[T]) -> T:
        # The holder of a lock may need a thread again, to validate its response. So one that waits does not count against the pool.
        pool = current_default_thread_limiter()
        pool.total_tokens += 1
        try:
            return await session.arun_for_thread(steps)
        finally:
            pool.total_tokens -= 1

    session.runner = lambda steps: asyncio.run_coroutine_threadsafe(run_for_thread(steps), loop).result()
    try:
        yield session
    except Exception:
        await session.arun(session.abandon())
        raise


async def _sync_entity(session: Annotated[Session, Depends(_session)]) -> _entity.Entity:
    return _entity.Entity(session)


async def _async_entity(session: Annotated[Session, Depends(_session)]) -> _entity.AsyncEntity:
    return _entity.AsyncEntity(session)


Entity = Annotated[_entity.Entity, Depends(_sync_entity)]
"""The request's entity, as a parameter of a `def` handler."""

AsyncEntity = Annotated[_entity.AsyncEntity, Depends(_async_entity)]
"""The request's entity, as a parameter of an `async def` handler."""


def _keyed_entity(kind: Kind, parameter: str, source: Any, sync: bool | None) -> Any:
    async def entity(**found: Any) -> _entity.Entity | _entity.AsyncEntity:
        session, endpoint = found["funk_session"], found["funk_connection"].scope.get("endpoint")
        session.bind(kind, found[parameter])
        is_async = inspect.iscoroutinefunction(endpoint) or inspect.isasyncgenfunction(endpoint) if sync is None else not sync
        return (_entity.AsyncEntity if is_async else _entity.Entity)(session)

    # As a parameter of the dependency, the key is in the OpenAPI document even if the handler does not take it.
    annotations = {
        parameter: str if source is None else Annotated[str, source],
        "funk_connection": HTTPConnection,
        "funk_session": Annotated[Session, Depends(_session)],
    }
    parameters = [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, annotation=hint) for name, hint in annotations.items()]
    entity.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    return Depends(entity)


def _keyed_value(kind: Kind, parameter: str, source: Any) -> Any:
    if kind.model is None:
        raise ValueError(f"{kind} has no model; give it one, or use keyed_by()")

    async def value(entity: Annotated[_entity.AsyncEntity, _keyed_entity(kind, parameter, source, False)]) -> Any:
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
        check_caller(caller_of(lambda name: ",".join(request.headers.getlist(name))), "message")
        return load(model, await request.body())

    return Depends(message)
