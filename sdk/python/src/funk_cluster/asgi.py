"""Middleware for ASGI applications on asyncio, such as those of FastAPI and Starlette."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, MutableMapping
from contextlib import suppress
from typing import Any

from . import _own_proxy, _pools, _posted, _readers, _running
from ._caller import Refused
from ._collections import LogEnded
from ._entity import AsyncEntity, Entity
from ._exceptions import watch_frameworks
from ._kind import Kind, by_name
from ._response import SESSION, Response, current_request, session_of, writes_head
from ._session import Session
from ._tasks import logger, until_stopped
from ._typing import V
from ._wire import FunkError

__all__ = ["FunkMiddleware", "entity", "sync_entity"]

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]


def entity(scope: Mapping[str, Any], kind: Kind[V] | None = None, key: object = None) -> AsyncEntity[V]:
    """The entity of a request or a WebSocket. Fails if it has another kind or key."""
    return AsyncEntity(session_of(scope, kind, key))


def sync_entity(scope: Mapping[str, Any], kind: Kind[V] | None = None, key: object = None) -> Entity[V]:
    """The entity of a request, as `entity` returns it, for a view that runs in a thread."""
    return Entity(session_of(scope, kind, key))


class FunkMiddleware:
    """Sends the changes of a request's entity with its response, and runs the handlers of `kinds`. Put it around all other middleware.

    For Starlette or Django: `app = FunkMiddleware(app, kinds)`. `funk_cluster.Kind.view` then gives a view its entity.
    """

    def __init__(self, app: Callable[[Any, Any, Any], Awaitable[None]], kinds: Iterable[Kind] = ()) -> None:
        self.app = app
        """The application that it wraps."""
        self._kinds = by_name(kinds)
        _pools.pass_on_causes()
        watch_frameworks()

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        # A mounted application may have this middleware too.
        if SESSION in scope:
            return await self.app(scope, receive, send)
        headers = dict(scope.get("headers", ()))

        def header(name: str) -> str:
            return str(headers.get(name.encode(), b"").decode("latin-1"))

        path = scope.get("path", "").removeprefix(scope.get("root_path", ""))
        if refusal := await _own_proxy.async_refusal(scope, path, header):
            return await (send({"type": "websocket.close"}) if scope["type"] == "websocket" else _reply(refusal, send))
        session = scope[SESSION] = Session.of_request(header, scope.get("method", ""), self._kinds)
        _running.begin_request(session, header)
        current_request.set(scope)
        if session is None:
            if _readers.is_posted(path, header):
                if (body := await _read_body(receive)) is not None:
                    reply = await until_stopped(_readers.handle(self._kinds, header, body), _disconnect(receive), lambda: None)
                    await _reply(reply or _posted.Reply(503, b"the program is shutting down"), send)
                return
            if routes := _posted.declared_routes(scope.get("app", self.app), path, header):
                return await _reply(routes, send)
            with _running.caused_by(header(_running.CAUSE)):
                return await self.app(scope, receive, send)
        session.loop = asyncio.get_running_loop()
        try:
            if scope["type"] == "websocket":
                await self._websocket(session, scope, receive, send)
            elif _posted.is_posted(session, path):
                # Its reply has any error. If that were raised too, the server would close a connection that the proxy reuses.
                return await _handle(session, header, receive, send)
            else:
                await (self._job if session.caller == "job" else self._http)(session, scope, receive, send)
            session.check_stale()
        finally:
            session.close()

    async def _job(self, session: Session, scope: Message, receive: Receive, send: Send) -> None:
        """A job on a route of the application. It has no body."""
        messages, is_disconnected = [await receive()], asyncio.Event()
        has_begun = has_ended = False

        async def replay() -> Message:
            if messages:
                return messages.pop()
            await is_disconnected.wait()
            return {"type": "http.disconnect"}

        async def send_and_note(message: Message) -> None:
            nonlocal has_begun, has_ended
            has_begun, has_ended = True, message["type"] == "http.response.body" and not message.get("more_body")
            await send(message)

        async def gone() -> None:
            await _disconnect(receive)
            is_disconnected.set()
            # Servers report the end of the response in the same way, and background tasks follow it.
            if has_ended:
                await asyncio.Future()

        await until_stopped(self._http(session, scope, replay, send_and_note), gone(), session.stop)
        if session.cancelled.is_set() and not has_begun:
            await _reply(_posted.STOPPED, send)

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
                response = Response(session, start["status"], headers, writes_head(send))
                # Only the first chunk shows whether a body is whole, but an endless stream must not wait for it.
                if response.remaining_bytes is None:
                    return await send_head(response, start, b"", False)
                head = start
                return
            if response and head:
                held, head = head, None
                await send_head(response, held, chunk, is_last)
            elif response and response.ends_with(chunk, is_last):
                await session.arun(session.end_stream())
            await send(message)

        try:
            await self.app(scope, receive, send_with_changes)
        except FunkError as error:
            is_routine = isinstance(error, Refused) or session.is_interrupted_by(error)
            if response or not is_routine:
                raise
            await _reply(_posted.Reply(error.status, error.message.encode()), send)

    async def _websocket(self, session: Session, scope: Message, receive: Receive, send: Send) -> None:
        session.headers, session.is_websocket, is_accepted = None, True, False

        async def send_with_changes(message: Message) -> None:
            nonlocal is_accepted
            if message["type"] == "websocket.accept":
                await session.arun(session.flush(is_last=False))
                is_accepted = True
            await send(message)

        try:
            await self.app(scope, receive, send_with_changes)
            if is_accepted and not session.failure and (session.is_in_transaction or session.has_callbacks):
                await session.arun(session.end("commit"))
        except FunkError as error:
            if not (is_accepted and session.is_interrupted_by(error)):
                raise
            logger.warning("a WebSocket's last changes may not be stored: %s", error)
        finally:
            # The proxy does not know of this failure, and would keep the key locked.
            if isinstance(session.failure, LogEnded) and session.is_in_transaction:
                with suppress(FunkError):
                    await session.arun(session.end("rollback"))


async def _read_body(receive: Receive) -> bytes | None:
    """None if the proxy has disconnected."""
    body, has_more = b"", True
    while has_more:
        if (message := await receive())["type"] == "http.disconnect":
            return None
        body, has_more = body + message.get("body", b""), message.get("more_body", False)
    return body


async def _handle(session: Session, header: Callable[[str], str], receive: Receive, send: Send) -> None:
    if (body := await _read_body(receive)) is None:
        return
    work = _posted.handle(session, header, body)
    reply = await (until_stopped(work, _disconnect(receive), session.stop) if session.caller == "job" else work)
    await _reply(reply or _posted.STOPPED, send)


async def _disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


async def _reply(reply: _posted.Reply, send: Send) -> None:
    headers = [(name.encode(), value.encode()) for name, value in reply.headers]
    await send({"type": "http.response.start", "status": reply.status, "headers": headers})
    await send({"type": "http.response.body", "body": reply.body})
