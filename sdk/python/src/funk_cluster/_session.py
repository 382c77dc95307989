"""The transactions behind one state URL: buffered writes, and the value with its changes."""

import asyncio
import base64
import copy
import inspect
import json
import re
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Literal

from . import _running, _wire
from ._caller import caller_of
from ._codec import Codec, dump, load
from ._connections import Request
from ._errors import causes
from ._forks import Forks
from ._kind import DEFAULT_KIND, Kind
from ._read_back import has_generated_default
from ._rows import Rows
from ._schema import Schema
from ._tasks import in_thread, logger, spawn
from ._wire import FunkError, Steps, T, batches, body_of, exchange, operation, post, unescape

if TYPE_CHECKING:
    from ._tries import Try

STATE_URL = re.compile(r"http://127\.0\.0\.1:\d+/\w+")
# Common servers allow 4 KiB for a response header.
MAX_CHANGES_HEADER_BYTES = 4000
# Far more than one commit holds, because a transaction may write a row repeatedly.
MAX_BUFFERED_BYTES = 16 << 20
# How many values of ended transactions are watched for changes that nothing would store.
MAX_STALE_VALUES = 4
SAFE_METHODS = ("GET", "HEAD", "OPTIONS", "TRACE")
# The work was cancelled, or its shard has moved. That is routine, and needs no traceback.
INTERRUPTED = (409, 410, 502, 503)
NEW_CURSOR = "new"
UNVERSIONED = Schema("the value")
# Between these two the proxy takes no response for a success.
PENDING, COMPLETE = operation("PUT", "/pending"), operation("DELETE", "/pending")


class Suspended(BaseException):
    """Ends the attempt of a job that has to wait, or cannot continue. Catching it changes nothing: each further step raises it again."""


@dataclass
class Callback:
    """What `after_commit` was given. It runs where it was registered: in the event loop, or in a thread."""

    function: Callable[[], object]
    may_block: bool

    async def run(self) -> None:
        try:
            result = await in_thread(self.function) if self.may_block else self.function()
            if inspect.isawaitable(result):
                await result
        except Exception:
            logger.exception("a callback of after_commit() failed; the commit stands")


@dataclass(eq=False)
class Tracked:
    """A value that the program holds. It has changed if it no longer encodes to `clean`."""

    model: Any
    value: Any
    clean: bytes | None | EllipsisType

    def has_changed(self) -> bool:
        return dump(self.model, self.value) != self.clean

    def describe_change(self) -> str:
        """Names the first field that has changed. The keys of a plain dictionary may be personal data."""
        if isinstance(self.clean, bytes) and hasattr(self.value, "__dict__") and not isinstance(self.value, Mapping):
            old, new = json.loads(self.clean), json.loads(dump(self.model, self.value))
            if isinstance(old, dict) and isinstance(new, dict):
                return next((f"the field {name!r} of a value" for name in new if new[name] != old.get(name)), "a value")
        return "a value"


class Session:
    def __init__(self, key: str, epoch: int, url: str) -> None:
        self.key = key
        self.epoch = epoch
        # Empty outside a request.
        self.caller = ""
        self.kind_name = DEFAULT_KIND
        self.kind: Kind | None = None
        self.kinds: Mapping[str, Kind] = {}
        self.traceparent: str | None = None
        self.attempt = 1
        # Whether the proxy recognises this work when it runs again, and whether its handler has reached its response.
        self.has_cause = False
        self.has_completed = False
        # Binds a reader of a log to this entity, so that it never gets the entries of the next one with the same key.
        self.cursor = NEW_CURSOR
        self.is_websocket = False
        # Whether a job has begun a wait, which its response commits.
        self.is_waiting = False
        # The tries of a job's steps that are running.
        self.tries: set[Try] = set()
        # Only in a job. Its branches share this URL, so one that is cancelled must not fail the others.
        self.forks: Forks | None = None
        # Only in a job: ends the attempt once the proxy has, so that the job cannot catch that.
        self.on_conflict: Callable[[FunkError], None] | None = None
        # Only in a job whose own code has read the value: what the attempt has last found stored.
        self.last_read: bytes | None | EllipsisType = ...
        # The operations that tell the proxy of cancelled steps and waits. They precede the next commit.
        self.cancellations: list[str] = []
        self.planned_time: float | None = None
        # The last error of reading what is stored.
        self._unreadable: BaseException | None = None
        # Whether the request only reads, by its method.
        self.is_safe = False
        self.cancelled = threading.Event()
        # That of the server, if it has one.
        self.loop: asyncio.AbstractEventLoop | None = None
        # For the response. None once it has begun, or if there is none.
        self.headers: dict[str, str] | None = None
        # Carries out the steps of synchronous methods.
        self.runner: Callable[[Steps[Any]], Any] = _wire.run
        # A try may replace `cancelled`, but its timeout must cut no request off.
        self._is_stopped = self.cancelled.is_set
        self._url = url
        self._is_closed = False
        self._owes_commit = False
        self._stale: deque[Tracked] = deque(maxlen=MAX_STALE_VALUES)
        # Concurrent calls could overtake each other's writes.
        self._lock = threading.Lock()
        self._async_lock = asyncio.Lock()
        self._init_transaction()

    def _init_transaction(self) -> None:
        """Sets the fields that the tries of a job do not share."""
        self.codec, self.rows = Codec(), Rows()
        # One item for each call of another entity that is in flight.
        self.calls: list[None] = []
        # Fails all uses until a rollback, so that a program that ignores it cannot commit half of its changes.
        self.failure: FunkError | None = None
        # Replaced whenever what was read may be outdated.
        self.generation = object()
        self.is_locked = False
        self.has_sent_writes = False
        # Whether a thread without a context has used the open transaction while a step ran. It may work for that step.
        self.is_used_without_context = False
        # Once a job's function has returned, its changes belong to the job's end. Steps that nothing has awaited leave them alone.
        self.holds_changes = False
        # Only in a job: the writes that the proxy has. None if the program has seen the reply of one, so that it cannot be sent again.
        self._sent: list[str] | None = []
        # The owner records the snapshots of a job with its next step or wait.
        self._has_read_snapshot = False
        self._is_pending = False
        # Of the open transaction, and of those that have been committed.
        self._callbacks: list[Callback] = []
        self._due_callbacks: list[Callback] = []
        self._writes: list[str] = []
        self._buffered_bytes = 0
        # An ellipsis if it has not been read.
        self._stored: bytes | None | EllipsisType = ...
        self._tracked: Tracked | None = None

    @staticmethod
    def of_request(header: Callable[[str], str], method: str, kinds: Mapping[str, Kind]) -> "Session | None":
        """`header` takes a name in lower case, and returns an empty string for a missing one."""
        if not (STATE_URL.fullmatch(header("funk-state")) and header("funk-epoch").isdecimal()):
            return None
        session = Session(unescape(header("funk-key")), int(header("funk-epoch")), header("funk-state"))
        session.caller = caller_of(header)
        session.headers, session.is_safe, session.traceparent = {}, method in SAFE_METHODS, header("traceparent") or None
        session.kind_name, session.attempt = header("funk-kind") or DEFAULT_KIND, int(header("funk-attempt") or 1)
        session.has_cause = session.caller in ("timer", "message", "call", "job") or method in ("PUT", "DELETE") or bool(method and header("idempotency-key"))
        if session.caller == "timer" and header("funk-planned"):
            session.planned_time = float(header("funk-planned"))
        session.kind, session.kinds = kinds.get(session.kind_name), kinds
        if value := header("funk-value"):
            session.is_locked = True
            session._stored = None if value == "none" else base64.b64decode(value.strip(":"))
        return session

    @property
    def current(self) -> "Session":
        """The session of the running code. In the action of a step, that is its try."""
        own = _running.step_try.get()
        return own if own and own.job is self else self

    @property
    def root(self) -> "Session":
        """For a try, the session of its job."""
        return self

    @property
    def schema(self) -> Schema:
        return self.kind._schema if self.kind else UNVERSIONED

    @property
    def is_open(self) -> bool:
        return not self._is_closed

    @property
    def can_call(self) -> bool:
        return not self.failure and bool(self._url)

    @property
    def has_callbacks(self) -> bool:
        return bool(self._callbacks)

    @property
    def is_streaming(self) -> bool:
        """Whether what the program sends reaches a client at once, ahead of any commit."""
        return self.caller == "client" and self.headers is None

    @property
    def is_busy(self) -> bool:
        return self._lock.locked() or self._async_lock.locked()

    @property
    def is_in_transaction(self) -> bool:
        return self.is_locked or bool(self._writes or self._tracked)

    @property
    def is_settled(self) -> bool:
        """Whether a commit would have nothing to do, and would succeed."""
        has_ended = self.failure or self.is_waiting or self._is_closed
        return not (has_ended or self._callbacks or self.cancellations or self.is_in_transaction or self._has_read_snapshot or self.is_busy)

    def reading(self) -> AbstractContextManager[None]:
        """Notes an error of decoding. Another version of the program may have written the data, so a job uses up no attempt."""
        return self._noting_unreadable()

    @contextmanager
    def _noting_unreadable(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self._unreadable = error
            raise

    def is_unreadable(self, error: BaseException) -> bool:
        return any(cause is self._unreadable for cause in causes(error))

    def has_changes(self) -> bool:
        return bool(self._writes or self.has_sent_writes or (self._tracked and self._tracked.has_changed()))

    def bind(self, kind: Kind, key: object) -> None:
        """Fails unless the proxy has given the request the entity that its handler names."""
        if self.kind_name != kind.name:
            raise FunkError(500, f"the handler expects the kind {kind.name}, not {self.kind_name}; run `funk routes` again, or add kind={kind.name} to its --route")
        if self.key != str(key):
            raise FunkError(500, f"the proxy has used another key than the handler of this {kind.name}; run `funk routes` again, or check {{key}} in its --route")
        if (kind._handlers or kind._indexes) and self.kinds.get(kind.name) is not kind:
            raise _unregistered(kind)
        self.kind = kind

    def own_url(self) -> str:
        """The state URL, even if it has expired."""
        if self.is_waiting:
            raise Suspended
        return self._url

    def url_for_others(self) -> str:
        """For calls and waits, which are no part of the transaction. Through its own URL the proxy learns which lock the caller holds."""
        if self.is_waiting:
            raise Suspended
        return self._url if self._url and not self._is_closed else _wire.required_secret_url()

    def check_may_wait(self) -> None:
        """Not in jobs, streams and WebSockets, where one task may wait while another has a transaction."""
        if self.is_locked and self.is_open and self.headers is not None and self.caller != "job":
            raise FunkError(500, "the log cannot grow while this request has the lock; commit() first")

    def check_receiver(self, kind: Kind) -> None:
        """A transaction may run in a process without a server."""
        if self.caller and kind.name not in self.kinds:
            raise _unregistered(kind)

    def is_interrupted_by(self, error: BaseException) -> bool:
        return error is self.failure and self.failure.status in INTERRUPTED

    def run(self, steps: Steps[T]) -> T:
        _wire.check_may_block()
        with self._lock:
            result: T = self.runner(steps)
        if self._due_callbacks:
            spawn(self._run_callbacks(), self.loop).result()
        return result

    async def arun(self, steps: Steps[T]) -> T:
        result = await self.arun_for_thread(steps)
        await self._run_callbacks()
        return result

    async def arun_for_thread(self, steps: Steps[T]) -> T:
        """Leaves the callbacks to `run`, which holds a lock that they may need."""
        async with self._async_lock:
            return await (_wire.arun_whole(steps, self._is_stopped) if self.forks else _wire.arun(steps))

    def after_commit(self, function: Callable[[], object]) -> None:
        self._use()
        self._callbacks.append(Callback(function, may_block=not _wire.is_in_event_loop()))

    async def _run_callbacks(self) -> None:
        while self._due_callbacks:
            await self._due_callbacks.pop(0).run()

    async def _wait(self, what: str) -> None:
        await _wire.arun(exchange(Request("GET", f"{self._url}/{what}")))

    async def ended(self) -> None:
        """Returns when the URL has expired."""
        with suppress(FunkError):
            await self._wait("end")

    async def _after_response(self, callbacks: list[Callback]) -> None:
        with suppress(FunkError):
            await self._wait("outcome")
            for callback in callbacks:
                await callback.run()

    def stop(self) -> None:
        """The job is to stop. A thread notices that at its next use of the entity."""
        self.failure = FunkError(409, "this job was cancelled, has moved, or its program shuts down")
        for session in [self, *self.tries]:
            session.cancelled.set()

    def encode(self, model: Any, value: Any, row: str | None = None) -> bytes:
        return self.codec.encode(model, value, row, is_strict=self.kind is not None)

    def is_value(self, value: object) -> bool:
        """Whether it is the entity's value, whose changes in place are stored."""
        return self._tracked is not None and self._tracked.value is value

    def each_rows(self, update: Callable[[Rows], None]) -> None:
        """Tells each transaction that may have read a row of its write."""
        update(self.rows)

    def check_model(self, model: Any) -> None:
        if self.kind:
            self.kind._check_model(model)

    def write(self, method: str, path: str, body: bytes = b"") -> None:
        self._use()
        text = operation(method, path, body)
        self._buffered_bytes += len(text) + 1
        if self._buffered_bytes > MAX_BUFFERED_BYTES:
            self.failure = FunkError(413, "the changes do not fit one transaction; commit after at most 1 MB")
            raise self.failure
        self._writes.append(text)

    def read(self, *paths: str) -> Steps[list[bytes | None]]:
        is_snapshot = all(path.startswith("/snapshot") for path in paths)
        if is_snapshot:
            self._check()
            self._has_read_snapshot = True
        else:
            self._use()
        replies = yield from self._send([operation("GET", path) for path in paths], is_snapshot)
        found = [None if reply["status"] == 404 else body_of(reply) for reply in replies[len(replies) - len(paths) :]]
        if self.forks and paths in (("",), ("/snapshot",)) and (self.root is self or self.root.last_read is not ...):
            self.root.last_read = found[0]
        return found

    def write_now(self, method: str, path: str, body: bytes = b"") -> Steps[dict[str, Any]]:
        """For a write whose reply the program needs."""
        self.write(method, path, body)
        self._sent = None
        return (yield from self._send([], is_snapshot=False))[-1]

    def _send(self, reads: list[str], is_snapshot: bool) -> Steps[list[dict[str, Any]]]:
        # Writes would take the lock that a snapshot avoids.
        writes = [] if is_snapshot else self._take_writes()
        self.is_locked |= not is_snapshot
        if self.forks and self._sent is not None:
            self._sent += writes
        # Not in a stream, whose head may still be on its way to the proxy.
        if writes and self.headers is not None and not self._is_pending:
            writes, self._is_pending = [PENDING, *writes], True
        return (yield from self._call(writes + reads))

    def get(self, model: Any, default: Any) -> Steps[Any]:
        self._use()
        self.check_model(model)
        # A job has stored a copy from an earlier transaction. Only the proxy knows what it merges that with (rule W25).
        if self._stored is ... and self._tracked and self.root.last_read is not ...:
            yield from self._read_for_revert()
            self._write_value()
            self._stored = ...
        if self._stored is ... and not self._tracked:
            [stored] = yield from self.read("")
            # Another task may have deleted the value meanwhile.
            self._stored = stored if self._stored is ... else self._stored
        if self._tracked and self._tracked.model == model:
            return self._tracked.value
        self._write_value()
        data = None
        if isinstance(self._stored, bytes):
            with self.reading():
                data = self.schema.read(model, self._stored)
                value = self.codec.decode(model, data, "")
        else:
            value = initial(model, default)
        if value is not None:
            clean = dump(model, value)
            # The next request would generate another, and this one may show it.
            is_generated = not self.is_safe and clean != data and has_generated_default(value, data and json.loads(data))
            self._tracked = Tracked(model, value, None if is_generated else clean)
        return value

    def set(self, value: object) -> None:
        self._use()
        for stale in self._stale.copy():
            if stale.value is value:
                # Another thread may have removed it.
                with suppress(ValueError):
                    self._stale.remove(stale)
        old = self._tracked
        model = old.model if old and type(old.value) is type(value) else type(value)
        if self.kind and self.kind.model is not None:
            model = self.kind.model
        self._tracked = Tracked(model, value, old.clean if old and self._stored is not None else self._stored)

    def delete(self) -> None:
        self.write("DELETE", "")
        self.each_rows(lambda rows: rows.forget_below(""))
        self._forget()
        self._stored = None

    def end(self, how: Literal["commit", "rollback"]) -> Steps[None]:
        if how == "rollback":
            self._discard()
            self.failure = None
        changes, callbacks = (yield from self._changes()), self._take_callbacks()
        yield from self._end(self._take_cancellations() + changes if how == "commit" else changes, how)
        self._note_end()
        self._due_callbacks += callbacks

    def commit_with(self, last: str, *, is_repeated: bool = False) -> Steps[dict[str, Any]]:
        """Ends the transaction with an operation of a job, and returns its reply.

        An operation that `is_repeated` leaves buffered changes alone, because they belong to another branch.
        """
        self._check()
        if is_repeated and not self.is_locked:
            return (yield from self._call([*self._take_cancellations(), last]))[-1]
        if self.holds_changes and (sent := self._sent) is not None:
            if sent:
                yield from self._commit_changes([operation("POST", "/rollback")])
                self._writes[:0] = sent
            return (yield from self._commit_changes([*self._take_cancellations(), last]))
        changes, callbacks = (yield from self._changes()), self._take_callbacks()
        reply = yield from self._commit_changes([*self._take_cancellations(), *changes, last])
        self._due_callbacks += callbacks
        return reply

    def leave_limit(self, step_path: str) -> Steps[None]:
        """Gives up the place of a step, or its turn in the queue. The open transaction stays as it is."""
        yield from self._call([operation("DELETE", f"{step_path}/place")])

    def _commit_changes(self, operations: list[str]) -> Steps[dict[str, Any]]:
        """The last operation ends the transaction. Returns its reply."""
        # A wait leaves the commit to the response, which the mark would fail.
        replies = yield from self._call([*operations[:-1], *[COMPLETE] * self._is_pending, operations[-1]])
        self._note_end()
        return replies[-1]

    def _note_end(self) -> None:
        self.has_sent_writes = self._is_pending = self.is_locked = self._has_read_snapshot = False
        self._sent = []
        # A thread may have written while the request was in flight.
        self.is_used_without_context &= self.is_in_transaction

    def declare_version(self, version: int) -> Steps[None]:
        with self._recording_failure():
            yield from exchange(Request("PUT", f"{self._url}/version", b"%d" % version))

    def read_due(self) -> Steps[Any]:
        """Waits until pending steps or the wait should ask again. It is no part of the transaction."""
        return (yield from exchange(Request("GET", f"{self._url}/due"))).json()

    def read_outcomes(self) -> Steps[Any]:
        """The next page of what earlier attempts of the job have stored."""
        with self._recording_failure():
            return (yield from post(f"{self._url}/replay")).json()

    def write_terms(self) -> Steps[None]:
        """For the proxy, which is building an index."""
        if self.kind and self.kind._indexes and (value := (yield from self.get(self.kind.model, None))) is not None:
            for path, terms in self._terms(value):
                self.write("PUT", path, terms)

    def abandon(self) -> Steps[None]:
        """Undoes the open transaction after an exception, which an error handler may yet turn into a success."""
        self._discard()
        self.headers = self.headers and {}
        if self.has_sent_writes and not self.failure:
            with suppress(FunkError):
                yield from self.end("rollback")

    def end_stream(self) -> Steps[None]:
        """Precedes the last chunk of a stream."""
        if self._callbacks:
            yield from self.end("commit")
        yield from self.flush(is_last=True)

    def flush(self, *, is_last: bool, may_use_header: bool = False) -> Steps[dict[str, str]]:
        """Hands over the changes before the proxy commits by itself. Returns the response headers that carry them, if any."""
        changes, callbacks = (yield from self._changes()), self._take_callbacks()
        is_pending, self._is_pending, self._is_closed = self._is_pending, False, is_last
        self.has_completed = is_last
        if may_use_header and not callbacks and sum(len(change) + 1 for change in changes) < MAX_CHANGES_HEADER_BYTES:
            return {"funk-changes": batch for batch in batches(changes + [COMPLETE] * is_pending)}
        if callbacks:
            changes.append(operation("PUT", "/outcome"))
        # They may take several batches.
        yield from self._call([PENDING, *changes, COMPLETE] if is_pending or (changes and self.caller) else changes)
        if callbacks:
            # Not awaited: middleware may hold the response back until the application returns.
            spawn(self._after_response(callbacks), self.loop)
        self._owes_commit, self.has_sent_writes = self.has_sent_writes, False
        return {}

    def close(self) -> None:
        self._writes, self._is_closed = [], True

    def check_stale(self) -> None:
        for stale in self._stale.copy():
            if stale.has_changed():
                in_job = "a step or a wait has ended its transaction, so get() it again, or change it in update_once()"
                advice = in_job if self.forks else "get() it again after a commit, and before the response ends"
                raise FunkError(410, f"{stale.describe_change()} was changed too late to be stored; {advice}")

    def _check(self) -> None:
        if self.is_waiting:
            raise Suspended
        if self.failure and self.cancelled.is_set():
            raise self.failure
        if self._is_closed:
            raise FunkError(410, "the response or transaction of this entity has ended; use a job, or a new transaction()")
        if self.failure:
            raise self.failure

    def _use(self) -> None:
        self._check()
        if self.tries and not _running.has_context(self):
            self.is_used_without_context = True

    def _take_callbacks(self) -> list[Callback]:
        callbacks, self._callbacks = self._callbacks, []
        return callbacks

    def _take_cancellations(self) -> list[str]:
        """The tries of a job share this list, so it is changed in place."""
        taken = self.cancellations.copy()
        del self.cancellations[: len(taken)]
        return taken

    def _take_writes(self) -> list[str]:
        writes, self._writes, self._buffered_bytes = self._writes, [], 0
        self.has_sent_writes |= bool(writes)
        return writes

    def _write_value(self) -> None:
        if (tracked := self._tracked) and tracked.has_changed():
            data = self.encode(tracked.model, tracked.value, "")
            # First, because the program's functions may raise.
            indexes = self._terms(tracked.value)
            is_current = isinstance(self._stored, bytes) and self.schema.is_current(self._stored)
            self._stored = self.schema.write(tracked.model, data, may_revert=not is_current)
            for path, body in [("", self._stored), *indexes]:
                self.write("PUT", path, body)
        elif tracked and self.kind and not self.is_safe:
            # A change that the JSON does not show, such as to another class with the same fields, must fail too.
            self.encode(tracked.model, tracked.value)
        self._untrack()

    def _terms(self, value: object) -> list[tuple[str, bytes]]:
        """The path and the body for each index. They come from the value as it reads back, which is all that a later build has."""
        if not (self.kind and self.kind._indexes):
            return []
        value = load(self.kind.model, dump(self.kind.model, value))
        model, stored = self.kind.model, self._stored
        old = (lambda: load(model, self.schema.read(model, stored))) if isinstance(stored, bytes) else None
        return [index._request(value, old) for index in self.kind._indexes.values()]

    def _untrack(self) -> None:
        tracked, self._tracked = self._tracked, None
        # A value that cannot be encoded must not prevent a rollback.
        with suppress(ValueError, TypeError):
            if tracked:
                self._stale.append(Tracked(tracked.model, tracked.value, dump(tracked.model, tracked.value)))

    def _forget(self) -> None:
        self._untrack()
        self._stored, self.codec = ..., Codec()
        self.generation = object()

    def _discard(self) -> None:
        self._writes, self._buffered_bytes, self._callbacks = [], 0, []
        self._stale.clear()
        self.rows = Rows()
        self._forget()

    def _read_for_revert(self) -> Steps[None]:
        """Only the stored value tells whether one that was set without a read may be reverted."""
        if not (self._tracked and self._stored is ... and self.schema.revert):
            return
        # The proxy rejects a job's write if the value has changed since its last read. A further read would hide that change (rule W25).
        self._stored = self.root.last_read
        if self._stored is ...:
            self.is_locked = True
            [reply] = yield from self._call([operation("GET", "")])
            self._stored = None if reply["status"] == 404 else body_of(reply)

    def _changes(self) -> Steps[list[str]]:
        """Ends the transaction on this side, and returns what the proxy does not have yet."""
        self._check()
        yield from self._read_for_revert()
        self.check_stale()
        self.rows.end()
        self._write_value()
        self._forget()
        return self._take_writes()

    def _end(self, changes: list[str], how: str) -> Steps[None]:
        yield from self._call([*changes, operation("POST", f"/{how}")])

    def _post(self, batch: str) -> Steps[Any]:
        return (yield from post(f"{self._url}/batch", batch)).json()

    def _call(self, operations: list[str]) -> Steps[list[dict[str, Any]]]:
        replies = []
        with self._recording_failure():
            # A stream's call may overtake its head, and must not join, and then roll back, the changes that the head acknowledges.
            if self._owes_commit and not self._is_closed:
                self._owes_commit = False
                yield from self._post(f"[{operation('POST', '/commit')}]")
            for batch in batches(operations):
                replies += yield from self._post(batch)
        return replies

    @contextmanager
    def _recording_failure(self) -> Iterator[None]:
        try:
            yield
        except FunkError as error:
            self.failure = error
            if error.status == 409 and (end_attempt := self.root.on_conflict):
                end_attempt(error)
            raise
        except BaseException:
            self.failure = FunkError(500, "a call was cancelled, so its changes may be missing; roll back")
            raise


class Handle:
    """An object that the program holds. In the action of a step it uses the transaction of that try, wherever it was made."""

    _origin: Session

    @property
    def _session(self) -> Session:
        return self._origin.current


def _unregistered(kind: Kind) -> FunkError:
    return FunkError(500, f"the handlers of {kind} would never run; add it to `kinds` of install() or FunkMiddleware")


def initial(model: Any, default: Any) -> Any:
    """The value of a key that has none. A default is copied, because the program will change it."""
    return model() if default is ... else copy.deepcopy(default)
