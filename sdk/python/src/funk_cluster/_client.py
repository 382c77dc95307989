"""HTTP clients that outlast the loss of a node."""

import asyncio
import os
import random
import time
import uuid
from collections.abc import AsyncGenerator, Generator
from contextlib import suppress
from email.utils import parsedate_to_datetime
from typing import Any

import httpx2

from ._wire import FunkError

SAFE_METHODS = ("GET", "HEAD", "OPTIONS", "TRACE")
RETRIED_STATUSES = (502, 503, 504)
RETRIED_ERRORS = (httpx2.NetworkError, httpx2.TimeoutException, httpx2.RemoteProtocolError)
# In seconds. An attempt outlasts the 15 s between the keep-alives of an event stream.
ATTEMPT_TIMEOUT = 20
MIN_BACKOFF, MAX_BACKOFF = 0.05, 1.0
RECONNECT_DELAY = 0.25
# An entry of 512 KiB that consists of line breaks.
MAX_EVENT_BYTES = 4 << 20


def _options(base_url: str | None, options: dict[str, Any]) -> dict[str, Any]:
    if not (base_url := base_url or os.environ.get("FUNK_URL")):
        raise ValueError("give the client a URL, or set FUNK_URL")
    # An HTTP_PROXY cannot reach this machine's loopback.
    return {"base_url": base_url, "timeout": ATTEMPT_TIMEOUT, "mounts": {"all://127.0.0.1": None, "all://localhost": None}} | options


def _jittered(seconds: float) -> float:
    """Between `seconds` and twice that, so that clients that have failed together do not return together."""
    return random.uniform(seconds, 2 * seconds)


def _retry_after(response: httpx2.Response) -> float:
    """In seconds. 0 if the header is missing or malformed."""
    value = response.headers.get("retry-after", "")
    try:
        return float(value) if value.isdecimal() else parsedate_to_datetime(value).timestamp() - time.time()
    except (ValueError, OverflowError):
        return 0


class Retries:
    """The attempts of one request."""

    def __init__(self, request: httpx2.Request, seconds: float) -> None:
        if request.method not in SAFE_METHODS:
            request.headers.setdefault("idempotency-key", str(uuid.uuid4()))
        self._deadline, self._backoff = time.monotonic() + seconds, MIN_BACKOFF
        self.delay = 0.0

    def is_final(self, response: httpx2.Response | None = None) -> bool:
        """If it is not, the next attempt follows after `delay` seconds."""
        if response is not None and response.status_code not in RETRIED_STATUSES:
            return True
        self._backoff = min(2 * self._backoff, MAX_BACKOFF)
        least, left = max(self._backoff / 2, 0 if response is None else _retry_after(response)), self._deadline - time.monotonic()
        self.delay = min(_jittered(least), left)
        return least >= left


class Cursor:
    """A position in a log, across connections."""

    def __init__(self, after: str | None) -> None:
        # Without `Accept: text/event-stream` a failure has its status, so an outage ends the retries.
        self.headers = {"last-event-id": after or ""}

    def advance(self, event: httpx2.ServerSentEvent) -> bool:
        """False for the first block, which only sets the reconnection time and the position at which the stream begins."""
        if event.retry is not None and not event.data:
            self.headers["last-event-id"] = event.id or self.headers["last-event-id"]
            return False
        self.headers["last-event-id"] = event.id
        return True


class Client(httpx2.Client):
    """An `httpx2.Client` for `base_url` or FUNK_URL that repeats a request with one `Idempotency-Key`.

    It retries after a broken connection, a timeout, 502, 503 and 504, with a random backoff and not before `Retry-After`.
    When no further attempt can begin within `retry_for` seconds, the last outcome is the caller's.

    A route with a key takes effect once. A route without one runs again, but its calls of entities take effect once.
    """

    def __init__(self, base_url: str | None = None, *, retry_for: float = 60, **options: Any) -> None:
        super().__init__(**_options(base_url, options))
        self.retry_for = retry_for
        """The seconds within which a further attempt of a request may begin."""

    def send(self, request: httpx2.Request, **options: Any) -> httpx2.Response:
        """Sends a request, and retries it with one `Idempotency-Key`."""
        request.read()
        retries = Retries(request, self.retry_for)
        while True:
            try:
                response = super().send(request, **options)
                if retries.is_final(response):
                    return response
                response.close()
            except RETRIED_ERRORS:
                if retries.is_final():
                    raise
            time.sleep(retries.delay)

    def follow(self, url: str, *, after: str | None = None) -> Generator[httpx2.ServerSentEvent, None, None]:
        """The events of a log without end, each once, optionally after an event's `id`. An error status raises `FunkError`.

        Each event has `event`, `id`, `data` and `json()`. The client reconnects with `Last-Event-ID`.
        """
        cursor = Cursor(after)
        while True:
            with self.stream("GET", url, headers=cursor.headers) as response, suppress(*RETRIED_ERRORS):
                if not response.is_success:
                    raise FunkError(response.status_code, response.read().decode(errors="replace").strip())
                yield from filter(cursor.advance, httpx2.EventSource(response, MAX_EVENT_BYTES))
            time.sleep(_jittered(RECONNECT_DELAY))


class AsyncClient(httpx2.AsyncClient):
    """A `Client` for asyncio."""

    def __init__(self, base_url: str | None = None, *, retry_for: float = 60, **options: Any) -> None:
        super().__init__(**_options(base_url, options))
        self.retry_for = retry_for
        """The seconds within which a further attempt of a request may begin."""

    async def send(self, request: httpx2.Request, **options: Any) -> httpx2.Response:
        """Sends a request, and retries it with one `Idempotency-Key`."""
        await request.aread()
        retries = Retries(request, self.retry_for)
        while True:
            try:
                response = await super().send(request, **options)
                if retries.is_final(response):
                    return response
                await response.aclose()
            except RETRIED_ERRORS:
                if retries.is_final():
                    raise
            await asyncio.sleep(retries.delay)

    async def follow(self, url: str, *, after: str | None = None) -> AsyncGenerator[httpx2.ServerSentEvent, None]:
        """Yields the events of a log without end, as `Client.follow` does."""
        cursor = Cursor(after)
        while True:
            async with self.stream("GET", url, headers=cursor.headers) as response:
                with suppress(*RETRIED_ERRORS):
                    if not response.is_success:
                        raise FunkError(response.status_code, (await response.aread()).decode(errors="replace").strip())
                    async for event in httpx2.EventSource(response, MAX_EVENT_BYTES):
                        if cursor.advance(event):
                            yield event
            await asyncio.sleep(_jittered(RECONNECT_DELAY))
