"""Calls of other entities: through which URL, with which idempotency key, and when they are retried."""

import random
import sys
import time
import uuid
from collections.abc import Callable
from typing import TYPE_CHECKING

from . import _running
from ._connections import Request
from ._wire import FunkError, Pause, Steps, exchange, is_expired

if TYPE_CHECKING:
    from ._session import Session

RETRIED_STATUSES = (502, 503, 504)
# In seconds. Less than the default --lock-timeout, because the caller may hold a lock.
CALL_RETRY_TIMEOUT = 20
MIN_BACKOFF, MAX_BACKOFF = 0.05, 1.0


class CallError(FunkError):
    """A call has failed. If `is_handled`, its handler has raised this status. Otherwise, after 502, 503 or 504, it may have taken effect."""


class OutgoingCall:
    def __init__(self, path: str, body: bytes, idempotency_key: str | None) -> None:
        self._path = path
        self._body = body
        self._has_own_key = bool(idempotency_key)
        self._headers = {"idempotency-key": idempotency_key or str(uuid.uuid4()), **_running.trace_headers()}
        self._may_have_run = False

    def send(self, caller: "Session | None") -> Steps[bytes]:
        """Without a `caller` the call is that of the running handler or transaction, so that the proxy can find a cycle."""
        session = caller or _running.origin().session
        calls = (_running.origin().step or session.current).calls if session else []
        calls.append(None)
        try:
            return (yield from self._send(caller, session))
        finally:
            calls.pop()

    def _send(self, caller: "Session | None", session: "Session | None") -> Steps[bytes]:
        if session and not self._has_own_key and (cause := _cause(session)):
            # Only the handler's own URL derives the key. Through another, the call would take effect again when the handler runs again.
            try:
                return (yield from self._retry(session.own_url, cause))
            except CallError as error:
                if self._may_have_run or not (is_expired(error) and session.has_completed):
                    raise
        if not self._has_own_key:
            self._headers |= _running.cause_headers()
        return (yield from self._retry(caller.url_for_others) if caller else _running.from_here(self._retry))

    def _retry(self, url: Callable[[], str], cause: dict[str, str] | None = None) -> Steps[bytes]:
        """`url` returns a state URL or the secret one, which a restart of the proxy replaces."""
        deadline = time.monotonic() + CALL_RETRY_TIMEOUT
        backoff = MIN_BACKOFF
        while True:
            try:
                request = Request("POST", url() + self._path, content=self._body, headers=self._headers | (cause or {}))
                return (yield from exchange(request)).content
            except FunkError as error:
                if error.is_handled or error.status not in RETRIED_STATUSES or time.monotonic() >= deadline:
                    raise CallError(error.status, error.message, is_handled=error.is_handled, is_json=error.is_json) from error
            self._may_have_run = True
            backoff = min(2 * backoff, MAX_BACKOFF)
            yield Pause(random.uniform(backoff / 2, backoff))


def _cause(session: "Session") -> dict[str, str] | None:
    """The headers that make the proxy derive the idempotency key, if something identifies the running work when it runs again."""
    if session.has_completed:
        return None
    if session.caller == "job" and (step := _running.origin().step):
        return {"funk-derive": "true", "funk-step": step.id}
    return {"funk-derive": "true"} if session.has_cause and not _is_cleaning_up(session) else None


def _is_cleaning_up(session: "Session") -> bool:
    """Whether a job is handling its own stop. Its URL has expired, and no other attempt makes such a call in its place."""
    error = sys.exception()
    return session.cancelled.is_set() and error is not None and (isinstance(error, FunkError) or not isinstance(error, Exception))
