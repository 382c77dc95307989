"""Middleware for ASGI applications on asyncio, such as those of FastAPI and Starlette."""

from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from typing import Any

from ._caller import WrongCaller
from ._entity import AsyncEntity
from ._response import SESSION, Response, session_of
from ._session import Session
from ._wire import FunkError

__all__ = ["FunkMiddleware", "entity"]

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

# The work was cancelled, or its shard has moved. That is routine, and needs no traceback.
INTERRUPTED = (409, 410, 502, 503)


def entity(scope: Mapping[str, Any]) -> AsyncEntity:
    """The entity of a request or a WebSocket."""
    return AsyncEntity(session_of(scope))


class FunkMiddleware:
    """Sends the changes of a request's entity with its response."""

    def __init__(self, app: Callable[[Any, Any, Any], Awaitable[None]]) -> None:
        self.app = app

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        # A mounted application may have this middleware too.
        if SESSION in scope:
            return await self.app(scope, receive, send)
        headers = dict(scope.get("headers", ()))
        session = scope[SESSION] = Session.of_request(lambda name: headers.get(name.encode(), b"").decode("latin-1"))
        if session is None:
            return await self.app(scope, receive, send)
        try:
            await (self._websocket if scope["type"] == "websocket" else self._http)(session, scope, receive, send)
            session.check_stale()
        finally:
            session.close()

    async def _http(self, session: Session, scope: Message, receive: Receive, send: Send) -> None:
        head: Message | None = None
        response: Response | None = None

        async def send_head(response: Response, start: Message, chunk: bytes, is_last: bool) -> None:
            added = await session.arun(response.before_head(chunk, is_last))
            await send({**start, "headers": [*start["headers"], *((name.encode(), value.encode()) for name, value in added.items())]})

        async def send_with_changes(message: Message) -> None:
            nonlocal head, response
            chunk, is_last = message.get("body", b""), not message.get("more_body")
            if message["type"] == "http.response.start":
                start = {**message, "headers": list(message.get("headers", ()))}
                headers = ((name.decode("latin-1"), value.decode("latin-1")) for name, value in start["headers"])
                response = Response(session, start["status"], headers)
                # Only the first chunk shows whether a body is whole, but an endless stream must not wait for it.
                if response.remaining_bytes is None:
                    return await send_head(response, start, b"", False)
                head = start
                return
            if response and head:
                held, head = head, None
                await send_head(response, held, chunk, is_last)
            elif response and response.ends_with(chunk, is_last):
                await session.arun(session.flush(is_last=True))
            await send(message)

        try:
            await self.app(scope, receive, send_with_changes)
        except FunkError as error:
            is_routine = isinstance(error, WrongCaller) or (error is session.failure and error.status in INTERRUPTED)
            if response or not is_routine:
                raise
            await send({"type": "http.response.start", "status": error.status, "headers": [(b"content-type", b"text/plain")]})
            await send({"type": "http.response.body", "body": error.message.encode()})

    async def _websocket(self, session: Session, scope: Message, receive: Receive, send: Send) -> None:
        session.headers, is_accepted = None, False

        async def send_with_changes(message: Message) -> None:
            nonlocal is_accepted
            if message["type"] == "websocket.accept":
                await session.arun(session.flush(is_last=False))
                is_accepted = True
            await send(message)

        await self.app(scope, receive, send_with_changes)
        if is_accepted and not session.failure:
            await session.arun(session.end("commit"))
