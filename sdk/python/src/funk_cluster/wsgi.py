"""Middleware for WSGI applications, such as those of Flask and Django."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack
from typing import Any
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from ._caller import WrongCaller
from ._entity import Entity
from ._response import SESSION, Response, session_of
from ._session import Session

__all__ = ["FunkMiddleware", "entity"]


def entity(environ: Mapping[str, Any]) -> Entity:
    """The entity of a request: pass `request.environ` in Flask, and `request.META` in Django."""
    return Entity(session_of(environ))


class FunkMiddleware:
    """Sends the changes of a request's entity with its response."""

    def __init__(self, app: WSGIApplication) -> None:
        self.app = app

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        # A mounted application may have this middleware too.
        if SESSION in environ:
            return self.app(environ, start_response)
        session = environ[SESSION] = Session.of_request(lambda name: environ.get("HTTP_" + name.upper().replace("-", "_"), ""))
        return self._respond(session, environ, start_response) if session else self.app(environ, start_response)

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
            # Flask and Django have turned the exception into a 500.
            if isinstance(session.failure, WrongCaller):
                start_response("403 Forbidden", [("content-type", "text/plain")])
                yield session.failure.message.encode()
                return
            status, headers = heads[-1]
            response = Response(session, int(status[:3]), headers)
            start_response(status, [*headers, *session.run(response.before_head(first, is_whole)).items()])
            yield first
            for chunk in chunks:
                if response.ends_with(chunk, False):
                    session.run(session.flush(is_last=True))
                yield chunk
            if response.ends_with(b"", True):
                session.run(session.flush(is_last=True))
        session.check_stale()
