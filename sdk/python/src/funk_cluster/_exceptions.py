"""Discards a request's changes when its view raises, before an error handler can turn the exception into a success.

No framework reports an exception that one of its handlers takes. So this wraps the method through which each passes, once for the process.
"""

import asyncio
import functools
import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from ._frameworks import loaded
from ._response import SESSION, current_request
from ._session import Session

HANDLERS = "starlette.exception_handlers"

_wrapped: set[tuple[type, str]] = set()


@contextmanager
def discarding(session: Session) -> Iterator[None]:
    try:
        yield
    except BaseException:
        session.run(session.abandon())
        raise


@asynccontextmanager
async def async_discarding(session: Session) -> AsyncIterator[None]:
    try:
        yield
    except (Exception, asyncio.CancelledError):
        await session.arun(session.abandon())
        raise


def _after_discarding(handle: Callable[..., Any]) -> Callable[..., Any]:
    def method(*arguments: Any, **named: Any) -> Any:
        if (session := current_request.get({}).get(SESSION)) and session.is_open:
            session.run(session.abandon())
        return handle(*arguments, **named)

    return method


async def _handle_after_discarding(session: Session, handler: Callable[..., Any], *arguments: Any) -> Any:
    await session.arun(session.abandon())
    is_async = inspect.iscoroutinefunction(handler)
    response = handler(*arguments) if is_async else await loaded("starlette.concurrency.run_in_threadpool")(handler, *arguments)
    return await response if inspect.isawaitable(response) else response


def _around_router(route: Callable[..., Any]) -> Callable[..., Any]:
    """Starlette's routes run the handlers that they find in the scope. Other exceptions leave through the router."""

    async def method(router: Any, scope: Any, receive: Any, send: Any) -> Any:
        if not (session := scope.get(SESSION)):
            return await route(router, scope, receive, send)
        if tables := scope.get(HANDLERS):
            scope[HANDLERS] = tuple({key: functools.partial(_handle_after_discarding, session, handler) for key, handler in table.items()} for table in tables)
        async with async_discarding(session):
            return await route(router, scope, receive, send)

    return method


METHODS = [
    ("flask.app.Flask", "handle_user_exception", _after_discarding),
    ("flask.app.Flask", "handle_exception", _after_discarding),
    ("django.core.handlers.base.BaseHandler", "process_exception_by_middleware", _after_discarding),
    ("starlette.routing.Router", "__call__", _around_router),
]


def watch_frameworks() -> None:
    """Wraps those that the program has loaded. A request that has no entity passes unchanged."""
    for name, method, wrap in METHODS:
        if (owner := loaded(name)) and (owner, method) not in _wrapped:
            _wrapped.add((owner, method))
            original = getattr(owner, method)
            setattr(owner, method, functools.wraps(original)(wrap(original)))
