"""Dependencies for FastAPI. They need `app.add_middleware(FunkMiddleware)`.

A dependency cannot send the changes itself: its exit code runs after the response has left.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Annotated, Any

from anyio.to_thread import current_default_thread_limiter
from fastapi import Depends, Request
from fastapi.requests import HTTPConnection

from . import _entity
from ._caller import caller_of, check_caller
from ._codec import load
from ._response import session_of
from ._session import Session
from ._wire import Steps, T
from .asgi import FunkMiddleware

__all__ = ["AsyncEntity", "Entity", "FunkMiddleware", "Message", "Value"]


async def _session(connection: HTTPConnection) -> AsyncIterator[Session]:
    session, loop = session_of(connection.scope), asyncio.get_running_loop()

    async def run_for_thread(steps: Steps[T]) -> T:
        # The holder of a lock may need a thread again, to validate its response. So one that waits does not count against the pool.
        pool = current_default_thread_limiter()
        pool.total_tokens += 1
        try:
            return await session.arun(steps)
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


def Value(model: type[Any], default: Any = ...) -> Any:
    """The dependency for `entity.get(model, default)`: `cart: Annotated[Cart, Value(Cart)]`. Changes in place are stored."""

    async def value(entity: AsyncEntity) -> Any:
        return await entity.get(model, default)

    return Depends(value)


def Message(model: Any) -> Any:
    """The dependency for the message that is posted to `--inbox`. `model` may be a union. Any other request gets 403."""

    async def message(request: Request) -> Any:
        check_caller(caller_of(lambda name: ",".join(request.headers.getlist(name))), "message")
        return load(model, await request.body())

    return Depends(message)
