"""Middleware for WSGI applications, such as those of Flask and Django."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack
from http.client import responses
from typing import Any
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from . import _own_proxy, _pools, _posted, _readers, _running
from ._caller import Refused
from ._entity import Entity
from ._exceptions import watch_frameworks
from ._kind import Kind, by_name
from ._response import SESSION, Response, current_request, session_of, writes_head
from ._session import Session
from ._tasks import Shutdown, spawn, until_stopped
from ._typing import V

__all__ = ["FunkMiddleware", "entity"]


def entity(environ: Mapping[str, Any], kind: Kind[V] | None = None, key: object = None) -> Entity[V]:
    """The entity of a request: pass `request.environ` in Flask, and `request.META` in Django. Fails if it has another kind or key."""
    return Entity(session_of(environ, kind, key))


class FunkMiddleware:
    """Sends the changes of a request's entity with its response, and runs the handlers of `kinds`. Put it around all other middleware.

    - Flask: `app.wsgi_app = FunkMiddleware(app.wsgi_app, kinds)`
    - Django: `application = FunkMiddleware(get_wsgi_application(), kinds)`
    """

    def __init__(self, app: WSGIApplication, kinds: Iterable[Kind] = ()) -> None:
        self.app = app
        """The application that it wraps."""
        self._kinds = by_name(kinds)
        _pools.pass_on_causes()
        watch_frameworks()
        if self._kinds:
            # Only the main thread can do that.
            Shutdown.watch()

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        # A mounted application may have this middleware too.
        if SESSION in environ:
            return self.app(environ, start_response)

        def header(name: str) -> str:
            return str(environ.get("HTTP_" + name.upper().replace("-", "_"), ""))

        path = environ.get("PATH_INFO", "")
        if refusal := _own_proxy.refusal(environ, path, header):
            return _reply(refusal, start_response)
        session = environ[SESSION] = Session.of_request(header, environ.get("REQUEST_METHOD", ""), self._kinds)
        _running.begin_request(session, header)
        current_request.set(environ)
        if session is None:
            if _readers.is_posted(path, header):
                return _reply(spawn(_readers.handle(self._kinds, header, _read_body(environ))).result(), start_response)
            if routes := _posted.declared_routes(self.app, path, header):
                return _reply(routes, start_response)
            cause = header(_running.CAUSE)
            return self._respond_without_key(cause, environ, start_response) if cause else self.app(environ, start_response)
        if _posted.is_posted(session, path):
            return _reply(spawn(_handle(session, header, _read_body(environ))).result(), start_response)
        return self._respond(session, environ, start_response)

    def _respond_without_key(self, cause: str, environ: WSGIEnvironment, start_response: StartResponse) -> Iterator[bytes]:
        with _running.caused_by(cause), ExitStack() as cleanup:
            body = self.app(environ, start_response)
            cleanup.callback(getattr(body, "close", lambda: None))
            # `yield from` would close the body a second time.
            for chunk in body:  # noqa: UP028
                yield chunk

    def _respond(self, session: Session, environ: WSGIEnvironment, start_response: StartResponse) -> Iterator[bytes]:
        heads: list[tuple[str, list[tuple[str, str]]]] = []
        written: list[bytes] = []
        response: Response | None = None

        def hold_head(status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Callable[[bytes], object]:
            if response and exc_info:
                raise exc_info[1]
            heads.append((status, headers))
            return written.append

        with ExitStack() as cleanup:
            cleanup.callback(session.close)
            body = self.app(environ, hold_head)
            cleanup.callback(getattr(body, "close", lambda: None))
            # Django gives a whole body no length.
            is_whole = isinstance(body, list | tuple) or getattr(body, "streaming", None) is False
            chunks = iter(body)
            first = b"".join(chunks) if is_whole else next(chunks, b"")
            first = b"".join([*written, first])
            # The framework has turned the exception into a 500, or into a page without its text.
            if isinstance(session.failure, Refused):
                yield from _reply(_posted.Reply(session.failure.status, session.failure.message.encode()), start_response)
                return
            status, headers = heads[-1]
            response = Response(session, int(status[:3]), headers, writes_head(start_response))
            start_response(status, [*headers, *session.run(response.before_head(first, is_whole)).items()])
            yield first
            for chunk in chunks:
                if response.ends_with(chunk, False):
                    session.run(session.end_stream())
                yield chunk
            if response.ends_with(b"", True):
                session.run(session.end_stream())
        session.check_stale()


def _reply(reply: _posted.Reply, start_response: StartResponse) -> list[bytes]:
    start_response(f"{reply.status} {responses.get(reply.status, 'Error')}", reply.headers)
    return [reply.body]


def _read_body(environ: WSGIEnvironment) -> bytes:
    length = environ.get("CONTENT_LENGTH")
    return bytes(environ["wsgi.input"].read(int(length))) if length else b""


async def _handle(session: Session, header: Callable[[str], str], body: bytes) -> _posted.Reply:
    work = _posted.handle(session, header, body)
    if session.caller != "job":
        return await work
    # WSGI does not report a closed connection, but the job's URL ends with it.
    return await until_stopped(work, session.ended(), session.stop) or _posted.STOPPED
