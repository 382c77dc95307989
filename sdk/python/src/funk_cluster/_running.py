"""The request or transaction that the current code runs in, for calls and queries that do not name an entity as their caller."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, NamedTuple

from ._spans import TRACE_HEADERS, present_headers
from ._wire import FunkError, Steps, T, required_secret_url, is_expired

if TYPE_CHECKING:
    from ._session import Session
    from ._tries import Try

CAUSE = "funk-cause"

# The innermost last. A task may outlive the sessions that it has inherited.
_sessions: ContextVar[tuple["Session", ...]] = ContextVar("funk_sessions", default=())
_trace: ContextVar[tuple[tuple[str, str], ...]] = ContextVar("funk_trace", default=())
# The `funk-cause` of a request without a key. It is emptied at the request's end, because a task may outlive that.
_cause: ContextVar[list[str]] = ContextVar("funk_cause")
# The job whose steps this thread calls. It tells a branch in a pool of threads from the helper of an action.
branch_of: ContextVar["Session | None"] = ContextVar("funk_branch_of", default=None)
# The try of the step whose action is running.
step_try: ContextVar["Try | None"] = ContextVar("funk_step_try", default=None)


class Origin(NamedTuple):
    """What identifies a call when its cause runs again."""

    session: "Session | None"
    step: "Try | None"
    causes: list[str]


# In a thread of a pool: the origin of the code that has submitted the running work.
_submitter: ContextVar[Origin | None] = ContextVar("funk_submitter", default=None)


def origin() -> Origin:
    session, step, causes = _submitter.get() or Origin(None, None, [])
    return Origin(innermost() or session, step_try.get() or step, _cause.get(causes))


def run_for(submitter: Origin, function: Callable[..., T], /, *arguments: Any, **keywords: Any) -> T:
    token = _submitter.set(submitter)
    try:
        return function(*arguments, **keywords)
    finally:
        _submitter.reset(token)


def begin_request(session: "Session | None", header: Callable[[str], str]) -> None:
    """Replaces the previous request of a thread or a connection. One without a key has only its trace context."""
    _sessions.set((session,) if session else ())
    _cause.set([])
    _trace.set(tuple((name, value) for name in TRACE_HEADERS if (value := header(name)) and value.isascii()))


@contextmanager
def caused_by(cause: str) -> Iterator[None]:
    """Surrounds a request without a key. Its calls take effect once, also if the client repeats it."""
    _cause.set(causes := [cause] if cause.isascii() else [])
    try:
        yield
    finally:
        causes.clear()


def cause_headers() -> dict[str, str]:
    return next(({"funk-derive": "true", CAUSE: cause} for cause in origin().causes if cause), {})


def begin_transaction(session: "Session") -> None:
    _sessions.set((*_enclosing(), session))


def has_context(session: "Session") -> bool:
    """False in a thread that the program has started without copying its context, until that thread calls a step."""
    return session in _sessions.get() or branch_of.get() is session


def _enclosing() -> list["Session"]:
    return [session for session in _sessions.get() if session.is_open or session.caller]


def innermost() -> "Session | None":
    """The open transaction, or else the request, even if that has ended."""
    return next(reversed(_enclosing()), None)


def open_sessions() -> list["Session"]:
    return [session for session in _sessions.get() if session.is_open]


def caller() -> "Session | None":
    """The session whose lock a call would hold while it waits."""
    return next((session for session in reversed(open_sessions()) if session.can_call), None)


def from_here(request: Callable[[Callable[[], str]], Steps[T]]) -> Steps[T]:
    """Gives `request` the source of its URL: the entity of the running handler or transaction, or else the secret one."""
    if session := caller():
        try:
            return (yield from request(session.url_for_others))
        except FunkError as error:
            # The request may belong to a task that has outlived the session.
            if not is_expired(error):
                raise
    return (yield from request(required_secret_url))


def trace_headers() -> dict[str, str]:
    """Those of the present span, or else those of the request."""
    return present_headers() or dict(_trace.get())
