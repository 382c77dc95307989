"""The transactions behind one state URL: buffered writes, and the value with its changes."""

import asyncio
import base64
import copy
import os
import re
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import EllipsisType
from typing import Any, Literal

from . import _wire
from ._caller import caller_of
from ._codec import Codec, dump
from ._wire import FunkError, Steps, T, batches, body_of, operation, post, query, unescape

STATE_URL = re.compile(r"http://127\.0\.0\.1:\d+/\w+")
# Common servers allow 4 KiB for a response header.
MAX_CHANGES_HEADER_BYTES = 4000
# Far more than one commit holds, because a transaction may write a row repeatedly.
MAX_BUFFERED_BYTES = 16 << 20
# How many values of ended transactions are watched for changes that nothing would store.
MAX_STALE_VALUES = 4


@dataclass
class Tracked:
    """A value that the program holds. It has changed if it no longer encodes to `clean`."""

    model: Any
    value: Any
    clean: bytes | None | EllipsisType

    def has_changed(self) -> bool:
        return dump(self.model, self.value) != self.clean


class Session:
    def __init__(self, key: str, epoch: int, url: str) -> None:
        self.key = key
        self.epoch = epoch
        # Empty outside a request.
        self.caller = ""
        self.codec = Codec()
        # For the response. None once it has begun, or if there is none.
        self.headers: dict[str, str] | None = None
        # Fails all uses until a rollback, so that a program that ignores it cannot commit half of its changes.
        self.failure: FunkError | None = None
        # Rises whenever what was read may be outdated.
        self.generation = 0
        # Carries out the steps of synchronous methods.
        self.runner: Callable[[Steps[Any]], Any] = _wire.run
        self._url = url
        self._is_closed = False
        self._has_sent_writes = False
        self._owes_commit = False
        self._writes: list[str] = []
        self._buffered_bytes = 0
        # An ellipsis if it has not been read.
        self._stored: bytes | None | EllipsisType = ...
        self._tracked: Tracked | None = None
        self._stale: deque[Tracked] = deque(maxlen=MAX_STALE_VALUES)
        # Concurrent calls could overtake each other's writes.
        self._lock = threading.Lock()
        self._async_lock = asyncio.Lock()

    @staticmethod
    def of_request(header: Callable[[str], str]) -> "Session | None":
        """`header` takes a name in lower case, and returns an empty string for a missing one."""
        if not (STATE_URL.fullmatch(header("funk-state")) and header("funk-epoch").isdecimal()):
            return None
        session = Session(unescape(header("funk-key")), int(header("funk-epoch")), header("funk-state"))
        session.caller = caller_of(header)
        session.headers = {}
        if value := header("funk-value"):
            session._stored = None if value == "none" else base64.b64decode(value.strip(":"))
        return session

    def run(self, steps: Steps[T]) -> T:
        if _is_in_event_loop():
            raise RuntimeError("this call would block the event loop, and with it the holder of the lock; use its async form")
        with self._lock:
            result: T = self.runner(steps)
            return result

    async def arun(self, steps: Steps[T]) -> T:
        async with self._async_lock:
            return await _wire.arun(steps)

    def write(self, method: str, path: str, body: bytes = b"") -> None:
        self._check()
        text = operation(method, path, body)
        self._buffered_bytes += len(text) + 1
        if self._buffered_bytes > MAX_BUFFERED_BYTES:
            self.failure = FunkError(413, "the changes do not fit one transaction; commit after at most 1 MB")
            raise self.failure
        self._writes.append(text)

    def read(self, *paths: str) -> Steps[list[bytes | None]]:
        self._check()
        # Writes would take the lock that a snapshot avoids.
        writes = [] if all(path.startswith("/snapshot") for path in paths) else self._take_writes()
        replies = yield from self._call(writes + [operation("GET", path) for path in paths])
        return [None if reply["status"] == 404 else body_of(reply) for reply in replies[len(writes) :]]

    def get(self, model: Any, default: Any) -> Steps[Any]:
        self._check()
        if self._stored is ... and not self._tracked:
            [stored] = yield from self.read("")
            # Another task may have deleted the value meanwhile.
            self._stored = stored if self._stored is ... else self._stored
        if self._tracked and self._tracked.model == model:
            return self._tracked.value
        self._write_value()
        value = self.codec.decode(model, self._stored, "") if isinstance(self._stored, bytes) else initial(model, default)
        if value is not None:
            self._tracked = Tracked(model, value, dump(model, value))
        return value

    def set(self, value: object) -> None:
        self._check()
        self._stale = deque((stale for stale in self._stale if stale.value is not value), MAX_STALE_VALUES)
        old = self._tracked
        model = old.model if old and type(old.value) is type(value) else type(value)
        self._tracked = Tracked(model, value, old.clean if old and self._stored is not None else self._stored)

    def delete(self) -> None:
        self.write("DELETE", "")
        self._forget()
        self._stored = None

    def end(self, how: Literal["commit", "rollback"]) -> Steps[None]:
        if how == "rollback":
            self._discard()
            self.failure = None
        yield from self._end(self._changes(), how)
        self._has_sent_writes = False

    def abandon(self) -> Steps[None]:
        """Undoes the open transaction after an exception, which an error handler may yet turn into a success."""
        self._discard()
        self.headers = self.headers and {}
        if self._has_sent_writes and not self.failure:
            with suppress(FunkError):
                yield from self.end("rollback")

    def flush(self, *, is_last: bool, may_use_header: bool = False) -> Steps[dict[str, str]]:
        """Hands over the changes before the proxy commits by itself. Returns the response headers that carry them, if any."""
        changes = self._changes()
        self._is_closed = is_last
        if may_use_header and sum(len(change) + 1 for change in changes) < MAX_CHANGES_HEADER_BYTES:
            return {"funk-changes": batch for batch in batches(changes)}
        yield from self._call(changes)
        self._owes_commit, self._has_sent_writes = self._has_sent_writes, False
        return {}

    def close(self) -> None:
        self._writes, self._is_closed = [], True

    def check_stale(self) -> None:
        if any(stale.has_changed() for stale in self._stale):
            raise FunkError(410, "a value was changed too late to be stored; get() it again after a commit, and before the response ends")

    def _check(self) -> None:
        if self._is_closed:
            raise FunkError(410, "the response or transaction of this entity has ended; use a job, or a new transaction()")
        if self.failure:
            raise self.failure

    def _take_writes(self) -> list[str]:
        writes, self._writes, self._buffered_bytes = self._writes, [], 0
        self._has_sent_writes |= bool(writes)
        return writes

    def _write_value(self) -> None:
        if self._tracked and self._tracked.has_changed():
            self._stored = self.codec.encode(self._tracked.model, self._tracked.value, "")
            self.write("PUT", "", self._stored)
        self._untrack()

    def _untrack(self) -> None:
        tracked, self._tracked = self._tracked, None
        # A value that cannot be encoded must not prevent a rollback.
        with suppress(ValueError, TypeError):
            if tracked:
                self._stale.append(Tracked(tracked.model, tracked.value, dump(tracked.model, tracked.value)))

    def _forget(self) -> None:
        self._untrack()
        self._stored, self.codec = ..., Codec()
        self.generation += 1

    def _discard(self) -> None:
        self._writes, self._buffered_bytes = [], 0
        self._stale.clear()
        self._forget()

    def _changes(self) -> list[str]:
        """Ends the transaction on this side, and returns what the proxy does not have yet."""
        self._check()
        self.check_stale()
        self._write_value()
        self._forget()
        return self._take_writes()

    def _end(self, changes: list[str], how: str) -> Steps[None]:
        yield from self._call([*changes, operation("POST", f"/{how}")])

    def _post(self, batch: str) -> Steps[Any]:
        return (yield from post(f"{self._url}/batch", batch)).json()

    def _call(self, operations: list[str]) -> Steps[list[dict[str, Any]]]:
        replies = []
        try:
            # A stream's call may overtake its head, and must not join, and then roll back, the changes that the head acknowledges.
            if self._owes_commit and not self._is_closed:
                self._owes_commit = False
                yield from self._post(f"[{operation('POST', '/commit')}]")
            for batch in batches(operations):
                replies += yield from self._post(batch)
        except FunkError as error:
            self.failure = error
            raise
        except BaseException:
            self.failure = FunkError(500, "a call was cancelled, so its changes may be missing; roll back")
            raise
        return replies


class OutsideSession(Session):
    """Outside a request a URL serves one transaction. This gets a new one for each, all in the epoch of the first."""

    def begin(self, epoch: int | None) -> Steps[None]:
        try:
            # Each start of the proxy writes a new secret.
            secret = Path(os.environ["FUNK_STATE_URL_FILE"]).read_text().strip()
        except (KeyError, OSError) as error:
            raise FunkError(503, "FUNK_STATE_URL_FILE must name the file of a running `funk proxy --state-url-file`") from error
        response = yield from post(secret + query({"key": self.key, "epoch": epoch}))
        self._url, self.epoch = response.headers["location"], int(response.headers["funk-epoch"])

    def finish(self, has_succeeded: bool) -> Steps[None]:
        try:
            if has_succeeded:
                yield from self.end("commit")
        finally:
            with suppress(FunkError):
                yield from self.end("rollback")
            self.close()

    def _post(self, batch: str) -> Steps[Any]:
        if not self._url:
            yield from self.begin(self.epoch)
        return (yield from super()._post(batch))

    def _end(self, changes: list[str], how: str) -> Steps[None]:
        try:
            if changes or self._url:
                yield from super()._end(changes, how)
        except FunkError as error:
            # A failed commit or a timeout has already ended the URL.
            if (how, error.status) != ("rollback", 410):
                raise
            self.failure = None
        self._url = ""


def initial(model: Any, default: Any) -> Any:
    """The value of a key that has none. A default is copied, because the program will change it."""
    return model() if default is ... else copy.deepcopy(default)


def _is_in_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
