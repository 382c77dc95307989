"""What ASGI and WSGI share. The proxy commits at the head of a response and at its end, so the changes must arrive before each."""

from collections.abc import Iterable, Mapping
from contextvars import ContextVar
from typing import Any, NoReturn

from ._caller import Refused
from ._frameworks import not_found
from ._keys import InvalidKey, advice, is_spelling_of
from ._kind import Kind
from ._session import Session
from ._wire import FunkError, Steps

SESSION = "funk_cluster.session"
# Their `send` and `start_response` write the head as it is.
SERVERS = ("uvicorn", "gunicorn")

# The scope of ASGI, or the environment of WSGI.
current_request: ContextVar[Mapping[str, Any]] = ContextVar("funk_request")


def writes_head(send: Any) -> bool:
    """Whether this function is the server's own. Middleware in between could drop the header with the changes, and still report success."""
    module, code = getattr(send, "__globals__", {}).get("__name__", ""), getattr(send, "__code__", None)
    # Starlette puts this one around all middleware. It only notes whether the response has begun.
    if module == "starlette.middleware.errors" and code and "send" in code.co_freevars:
        return writes_head(send.__closure__[code.co_freevars.index("send")].cell_contents)
    return module.partition(".")[0] in SERVERS


def session_of(request: Mapping[str, Any], kind: Kind | None = None, key: object = None) -> Session:
    if (kind is None) != (key is None):
        raise TypeError("give both the kind and the key")
    if SESSION not in request:
        raise FunkError(500, "the application lacks FunkMiddleware; add it")
    session: Session | None = request[SESSION]
    if session is None:
        text = "this request has no state; send it through `funk dev` or `funk proxy --state`, with a route that it matches (see `funk routes` and --route)"
        raise FunkError(500, f"{text}. A TestClient bypasses the proxy: in tests, use the fixture `funk`")
    if kind:
        if session.kind_name == kind.name and _is_converted(request, session.key, key):
            refuse_key(request, session, advice(str(key)))
        session.bind(kind, key)
    # Timers, messages and jobs still reach what is stored under another spelling.
    if session.kind and session.caller == "client":
        try:
            session.kind._key(session.key)
        except InvalidKey as error:
            refuse_key(request, session, error.message)
    return session


def _is_converted(request: Mapping[str, Any], routed: str, key: object) -> bool:
    """Whether the program's key differs from the proxy's through a conversion, and not because the route names another segment."""
    if routed == str(key):
        return False
    segments = (request.get("path") or request.get("PATH_INFO", "").encode("latin-1").decode(errors="replace")).split("/")
    return is_spelling_of(routed, key) or (routed in segments and str(key) not in segments)


def refuse_key(request: Mapping[str, Any], session: Session, reason: str) -> NoReturn:
    """Fails the request with 404. Its entity stays unusable even if the program catches that."""
    session.failure = Refused(404, reason)
    raise not_found(request, session.failure.message)


class Response:
    def __init__(self, session: Session, status: int, headers: Iterable[tuple[str, str]], writes_head: bool) -> None:
        lengths = (int(value) for name, value in headers if name.lower() == "content-length")
        self.remaining_bytes = 0 if status in (204, 304) else next(lengths, None)
        self._has_ended = status >= 400
        self._session, self._writes_head = session, writes_head
        if self._has_ended:
            session.close()
            session.has_completed = status < 500

    def before_head(self, chunk: bytes, is_last: bool) -> Steps[dict[str, str]]:
        """Returns the headers to add to the head, which leaves with `chunk`."""
        headers, self._session.headers = self._session.headers or {}, None
        if self._has_ended:
            return {}
        is_whole = self.ends_with(chunk, is_last)
        # The later calls of a stream could overtake changes in its head.
        return headers | (yield from self._session.flush(is_last=is_whole, may_use_header=is_whole and self._writes_head))

    def ends_with(self, chunk: bytes, is_last: bool) -> bool:
        """Whether the proxy takes this chunk for the end, so that the last changes must precede it."""
        if self._has_ended:
            return False
        if self.remaining_bytes is not None:
            self.remaining_bytes -= len(chunk)
        self._has_ended = is_last or self.remaining_bytes == 0
        return self._has_ended
