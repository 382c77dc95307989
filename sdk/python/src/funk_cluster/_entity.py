"""The state of one key, as handlers see it."""

import json
import sys
import threading
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any, Generic, Unpack, overload

from . import _running, _wire
from ._caller import Posted, Refused, check_caller
from ._codec import Codec, load, read
from ._collections import AsyncLog, AsyncMap, Log, Map
from ._dropped import is_result_dropped
from ._keys import Key, key_text
from ._kind import DEFAULT_KIND, Kind
from ._messages import Call, schema_of
from ._outside import OutsideSession
from ._rejections import SignalRefused
from ._schema import Migrate, Revert, Schema
from ._session import Handle, Session, initial
from ._spans import with_trace
from ._times import Retries, repetition, retry_policy, seconds
from ._typing import ModelOf, Sendable, V
from ._wire import FunkError, Steps, T, body_of, escape, named, new_name, query


def _after(delay: float | timedelta) -> str:
    return f"after={seconds(delay)}"


def _when(after: float | timedelta | None, at: datetime | None) -> str:
    if after is not None and at is None:
        return _after(after)
    if at is not None and after is None:
        return f"at={at.timestamp():f}"
    raise ValueError("give either `after` or `at`")


def _receiver(key: Key, kind: Kind | None = None) -> str:
    if not isinstance(key, Key):
        raise TypeError(f"a key must be a str, an int or a UUID, not {type(key).__name__}")
    return escape(kind._key(key) if kind else key_text(key))


def _refused(job: str, name: str, *, is_awaited: bool) -> bool:
    """The result of `signal_job` or `send_event`, whose caller must not lose a signal unnoticed."""
    if is_result_dropped(sys._getframe(1), is_awaited=is_awaited):
        advice = "handle the result False of signal_job() or send_event(), or assign it to `_`"
        raise SignalRefused(409, f"the job {job!r} has not accepted {name!r}; {advice}")
    return False


class View(Handle, Generic[V]):
    _is_snapshot = True

    def __init__(self, session: Session) -> None:
        self._origin = session

    @property
    def key(self) -> str:
        """The entity's key, without percent-encoding."""
        return self._session.key

    @property
    def epoch(self) -> int:
        """Rises when the key changes its owner. What is held in memory is valid for one epoch."""
        return self._session.epoch

    def _get(self, model: Any, default: Any) -> Steps[Any]:
        if model is None and (model := getattr(self._session.kind, "model", None)) is None:
            raise TypeError("name the model, as in get(Cart), or give it to the entity's Kind")
        if not self._is_snapshot:
            return (yield from self._session.get(model, default))
        self._session.check_model(model)
        [data] = yield from self._session.read("/snapshot")
        if data is None:
            return initial(model, default)
        with self._session.reading():
            return read(model, self._session.schema.read(model, data))


class Snapshot(View[V]):
    """Reads what is durable, without the lock."""

    # The first two apply only to an entity without a type argument.
    @overload
    def get(self: "Snapshot[object]", model: type[T], default: None) -> T | None: ...
    @overload
    def get(self: "Snapshot[object]", model: type[T], default: T = ...) -> T: ...
    @overload
    def get(self, model: ModelOf[T, V], default: None) -> T | None: ...
    @overload
    def get(self, *, default: None) -> V | None: ...
    @overload
    def get(self, model: ModelOf[T, V], default: T = ...) -> T: ...
    @overload
    def get(self, *, default: V = ...) -> V: ...
    def get(self, model: Any = None, default: Any = ...) -> Any:
        """The entity's value. If it has none, a copy of `default`, or else `model()`.

        Pass `model` only if the kind has none. Except in a snapshot, the changes that you make to the value in place are stored.
        """
        return self._session.run(self._get(model, default))

    def map(self, name: str, model: type[T], *, version: int = 1, migrate: Migrate | None = None, revert: Revert | None = None) -> Map[T]:
        """The map of this name. Its rows have versions as the value of a `Kind` does."""
        return Map(self._session, name, model, self._is_snapshot, Schema(f"a row of {name}", version, migrate, revert))

    def log(self, name: str, model: type[T]) -> Log[T]:
        """The log of this name, whose entries have this model."""
        return Log(self._session, name, model, self._is_snapshot)


class AsyncSnapshot(View[V]):
    """A `Snapshot` whose reads are awaited."""

    # The first two apply only to an entity without a type argument.
    @overload
    async def get(self: "AsyncSnapshot[object]", model: type[T], default: None) -> T | None: ...
    @overload
    async def get(self: "AsyncSnapshot[object]", model: type[T], default: T = ...) -> T: ...
    @overload
    async def get(self, model: ModelOf[T, V], default: None) -> T | None: ...
    @overload
    async def get(self, *, default: None) -> V | None: ...
    @overload
    async def get(self, model: ModelOf[T, V], default: T = ...) -> T: ...
    @overload
    async def get(self, *, default: V = ...) -> V: ...
    async def get(self, model: Any = None, default: Any = ...) -> Any:
        """The entity's value. If it has none, a copy of `default`, or else `model()`.

        Pass `model` only if the kind has none. Except in a snapshot, the changes that you make to the value in place are stored.
        """
        return await self._session.arun(self._get(model, default))

    def map(self, name: str, model: type[T], *, version: int = 1, migrate: Migrate | None = None, revert: Revert | None = None) -> AsyncMap[T]:
        """The map of this name. Its rows have versions as the value of a `Kind` does."""
        return AsyncMap(self._session, name, model, self._is_snapshot, Schema(f"a row of {name}", version, migrate, revert))

    def log(self, name: str, model: type[T]) -> AsyncLog[T]:
        """The log of this name, whose entries have this model."""
        return AsyncLog(self._session, name, model, self._is_snapshot)


class BaseEntity(View[V]):
    _is_snapshot = False

    @property
    def traceparent(self) -> str | None:
        """The trace context of the request, or of the one that has caused this timer, message, job or call."""
        return self._session.traceparent

    @property
    def attempt(self) -> int:
        """Counts the attempts of a timer, a message or a job from 1. A job counts anew after a wait or a new result. Elsewhere it is 1."""
        return self._session.attempt

    @property
    def planned_time(self) -> datetime | None:
        """In the handler of a repeating timer: the time that it fires for, in every attempt. After downtime that is the first that it missed."""
        planned = self._session.planned_time
        return None if planned is None else datetime.fromtimestamp(planned, UTC)

    @property
    def cancelled(self) -> threading.Event:
        """Set when a job is to stop. A thread cannot be cancelled, so a `def` handler checks it, or waits on it.

        Inside an action, it is also set when the try times out, or when its thread loses a race.
        """
        return self._session.cancelled

    def after_commit(self, callback: Callable[[], object]) -> None:
        """Calls a function, which may be `async`, once this transaction is durable. After a rollback or a crash it is not called."""
        self._session.after_commit(callback)

    def require_caller(self, expected: Posted) -> None:
        """Fails the request with 403 unless the proxy itself has posted it. Begin the handlers of `--timer`, `--inbox` and `--job` with it."""
        try:
            check_caller(self._session.caller, expected)
        except Refused as error:
            self._session.failure = error
            raise

    def set(self, value: V) -> None:
        """Replaces the value. `bytes` are stored as they are, and all else as JSON."""
        if value is None:
            raise TypeError("None stands for a missing value; use delete() to remove an entity")
        self._session.set(value)

    def delete(self) -> None:
        """Deletes the whole entity: its value, collections, timers and jobs."""
        self._session.delete()

    @overload
    def send(self, key: Key, message: object, *, after: float | timedelta = 0) -> None: ...
    @overload
    def send(self: "BaseEntity[object]", kind: Kind, key: Key, message: object, /, *, after: float | timedelta = 0) -> None: ...
    @overload
    def send(self, kind: Kind, key: Key, message: Sendable, /, *, after: float | timedelta = 0) -> None: ...
    def send(self, *arguments: Any, after: float | timedelta = 0, **named: Any) -> None:
        """Commits a message with this transaction. It takes effect once, in the handler that `kind` has for its class.

        If that handler rejects it, the sender's `on_rejected` handler is told.
        Without a kind it carries no type, and is posted to `--inbox` for the kind `proxy`.

        Call it as `send(kind, key, message)` or `send(key, message)`. `after` delays it, by seconds or a `timedelta`.
        """
        if arguments and isinstance(arguments[0], Kind):
            self._send_typed(_after(after), *arguments, **named)
        else:
            self._send_plain(_after(after), *arguments, **named)

    def _send_typed(self, when: str, kind: Kind, key: Key, message: object) -> None:
        self._session.check_receiver(kind)
        receiver = f"key={_receiver(key, kind)}" + f"&kind={kind.name}" * (kind.name != DEFAULT_KIND)
        sender = self._session.kind
        notify = "&notify=true" if sender and schema_of(type(message)).name in sender._rejections else ""
        self._session.write("POST", with_trace(f"/send?{receiver}&{when}{notify}"), kind._pack(message))

    def _send_plain(self, when: str, key: Key, message: object) -> None:
        self._session.write("POST", f"/send?key={_receiver(key)}&{when}", self._session.codec.encode(type(message), message))

    def _check_handler(self, work: str, name: str) -> None:
        """Without one it would be retried for ever. The kind `proxy` may have a route in its place."""
        if (kind := self._session.kind) and kind.name != DEFAULT_KIND:
            kind._handler(work, name)

    def set_timer(self, name: str, *, after: float | timedelta | None = None, at: datetime | None = None) -> None:
        """Sets or replaces a timer, for the handler of its name or for `--timer`.

        Give either `after`, as seconds or a `timedelta`, or `at`, a `datetime`.
        """
        self._check_handler("timer", name)
        self._session.write("PUT", with_trace(f"{new_name('timers', name)}?{_when(after, at)}"))

    def set_repeating_timer(self, name: str, *, every: float | timedelta | None = None, cron: str | None = None, zone: str = "UTC") -> None:
        """Sets a timer that fires at an interval, or by a cron expression in a time zone. Setting the same again changes nothing.

        For example `every=60`, or `cron="30 9 * * MON-FRI", zone="Europe/Berlin"`. The handler finds the time that it fires for in `planned_time`.
        """
        times = repetition(every, cron, zone)
        self._check_handler("timer", name)
        self._session.write("PUT", new_name("timers", name) + query(times))

    def cancel_timer(self, name: str) -> None:
        """Removes the timer, if it is set."""
        self._session.write("DELETE", named("timers", name))

    def set_expiry(self, *, after: float | timedelta | None = None, at: datetime | None = None) -> None:
        """Sets when the entity is deleted: `after` some seconds or a `timedelta`, or `at` a `datetime`.

        At that time its running jobs are aborted. It stays until they have ended, and while it has a kept job or unread signals.
        """
        self._session.write("PUT", f"/expiry?{_when(after, at)}")

    def cancel_expiry(self) -> None:
        """Removes the expiry, if one is set."""
        self._session.write("DELETE", "/expiry")

    def start_job(
        self, name: str, *, attempts: int | None = None, backoff: float | timedelta | None = None, max_backoff: float | timedelta | None = None
    ) -> None:
        """Starts a job anew. Its handler, or `--job`, runs until it succeeds, so store its input in this transaction.

        The delay after a failure doubles from `backoff` (0.1 s) to `max_backoff` (300 s). After `attempts` failures it fails for good.
        A job that starts itself anew keeps the signals and events that it has not consumed. A job that is in `on_job_failed` finishes that first.

        A running job that this replaces is first compensated by `on_job_failed`, if the kind has that. For a kept job the transaction fails:
        call `resume_job`, or `cancel_job` first.
        """
        policy, kind = retry_policy({"attempts": attempts, "backoff": backoff, "max_backoff": max_backoff}), self._session.kind
        self._start_job(name, policy | {"compensate": "true"} if kind and kind._on_job_failed else policy)

    def ensure_job(self, name: str, **retries: Unpack[Retries]) -> None:
        """Starts a job as `start_job` does, unless it is running or kept."""
        self._start_job(name, retry_policy(retries) | {"replace": "false"})

    def _start_job(self, name: str, policy: dict[str, str]) -> None:
        self._check_handler("job", name)
        if "attempts" in policy:
            # A route would take the report of the failure for one more attempt.
            if not self._session.kind:
                raise TypeError("a job with `attempts` needs a Kind, and a handler that is registered with `.job`")
            self._session.kind._handler("job", name)
        self._session.write("PUT", with_trace(new_name("jobs", name) + (query(policy) if policy else "")))

    def cancel_job(self, name: str) -> None:
        """Ends the job without running `on_job_failed`, and discards its steps, also if it is kept."""
        self._session.write("DELETE", named("jobs", name))

    def abort_job(self, name: str, reason: str) -> None:
        """Cancels a job, and has `on_job_failed` compensate for it. Nothing happens if it has ended or failed already."""
        self._session.write("POST", named("jobs", name) + "/abort", (reason.strip() or "it was aborted").encode(errors="replace"))

    def follow(self, log: str, *, last: int | None = None, not_before: int | None = None, max_age: float | timedelta | None = None) -> None:
        """Makes the proxy replace the body of a 2xx response by this log, as server-sent events: from its start, or from its `last` entries.

        The client gets no entry with an index below `not_before`. The stream ends with the entity, or after `max_age` (a number is in
        seconds), which is under a minute by default. The client then reconnects, and is authorised again.
        """
        named("logs", log)
        if self._session.headers is None:
            raise FunkError(400, "follow() needs an HTTP request whose response has not begun")
        seconds = max_age.total_seconds() if isinstance(max_age, timedelta) else max_age
        options = {"funk-follow-last": last, "funk-follow-not-before": not_before, "funk-follow-max-age": seconds}
        self._session.headers = {"funk-follow": log} | {name: str(value) for name, value in options.items() if value is not None}

    def _time(self, path: str) -> Steps[datetime | None]:
        [seconds] = yield from self._session.read(path)
        return None if seconds is None else datetime.fromtimestamp(float(seconds), UTC)

    def _has_job(self, name: str) -> Steps[bool]:
        return (yield from self._session.read(named("jobs", name))) != [None]

    def _signal_job(self, job: str, name: str, value: object, *, is_event: bool = False) -> Steps[bool]:
        if value is None:
            raise TypeError("None stands for a timeout; send another value, such as True")
        path = named("jobs", job) + new_name("events" if is_event else "signals", name)
        if (kind := self._session.kind) and kind._if_unread:
            path += f"?unread={kind._if_unread}"
        reply = yield from self._session.write_now("POST" if is_event else "PUT", path, Codec().encode(type(value), value, is_strict=True))
        return bool(reply["status"] != 404)

    def _resume_job(self, name: str) -> Steps[bool]:
        reply = yield from self._session.write_now("POST", named("jobs", name) + "/resume")
        return bool(reply["status"] != 404)

    def _take_unread_signals(self, job: str, model: Any) -> Steps[list[tuple[str, Any]]]:
        reply = yield from self._session.write_now("POST", named("jobs", job) + "/unread")
        with self._session.reading():
            return [(signal["name"], load(model, body_of(signal))) for signal in json.loads(body_of(reply))["signals"]]


class Entity(BaseEntity[V], Snapshot[V]):
    """The state of one key. The first read locks it, and a response below 400 commits all changes together."""

    @property
    def snapshot(self) -> Snapshot[V]:
        """Reads what is durable, without the lock."""
        return Snapshot(self._session)

    def timer(self, name: str) -> datetime | None:
        """When the timer fires next, or None if it is not set."""
        return self._session.run(self._time(named("timers", name)))

    def expiry(self) -> datetime | None:
        """When the entity is deleted, or None."""
        return self._session.run(self._time("/expiry"))

    def has_job(self, name: str) -> bool:
        """Whether the job has been started and has not ended."""
        return self._session.run(self._has_job(name))

    def resume_job(self, name: str) -> bool:
        """Lets a failed job that was kept continue, once this transaction commits. Returns False if there is no such job.

        It repeats no stored step, and its steps keep their ids. The step that has ended it gets new tries.
        """
        return self._session.run(self._resume_job(name))

    def signal_job(self, job: str, name: str, value: object) -> bool:
        """Commits a value for the job's `wait_for(name)` with this transaction. It is kept if the job does not wait yet.

        Returns False, and sends nothing, if the wait has timed out or has its signal, or if the job has ended or failed for good.
        If you drop that result, the call raises `FunkError` with 409 instead. To ignore it on purpose, assign it to `_`.

        True does not promise that the job reads it. If the job ends first, `Kind.on_unread` gets it.
        """
        return self._session.run(self._signal_job(job, name, value)) or _refused(job, name, is_awaited=False)

    def send_event(self, job: str, name: str, value: object) -> bool:
        """Commits one of the values that the job takes in order, with `next_event(name)`.

        Returns False if the job has ended or failed for good. As with `signal_job`, dropping that result raises `FunkError`.
        """
        return self._session.run(self._signal_job(job, name, value, is_event=True)) or _refused(job, name, is_awaited=False)

    def take_unread_signals(self, job: str, model: Any = Any) -> list[tuple[str, Any]]:
        """Removes and returns the names and values of the signals and events that jobs of this name had not consumed when they ended.

        A job's own transaction also gets those that wait for it. It returns at most 1,000, so repeat it until it returns none.
        """
        return self._session.run(self._take_unread_signals(job, model))

    @overload
    def call(self, kind: Kind, key: Key, message: Call[T], *, idempotency_key: str | None = None) -> T: ...
    @overload
    def call(self, kind: Kind, key: Key, message: object, reply: type[T], *, idempotency_key: str | None = None) -> T: ...
    @overload
    def call(self, kind: Kind, key: Key, message: object, reply: Any = None, *, idempotency_key: str | None = None) -> Any: ...
    def call(self, kind: Kind, key: Key, message: object, reply: Any = None, *, idempotency_key: str | None = None) -> Any:
        """Runs the handler that `kind` has for the message, and returns its result. Raises `CallError`.

        The result has the type `reply`, or else the one that the message declares with `Call`, or else that of the handler's annotation.
        The other entity commits by itself, whatever becomes of this transaction.

        If a message, timer, call, job, step or request with an `Idempotency-Key` runs again, its calls take effect once. A call whose message
        then differs fails with 422. Anywhere else, pass an `idempotency_key`, which lasts for --keep-idempotency-keys (10 minutes).
        """
        _wire.check_may_block()
        return _wire.run(kind._call(self._session, key, message, reply, idempotency_key))

    def commit(self) -> None:
        """Makes the changes durable and unlocks the key. Afterwards `get` the value again."""
        self._session.run(self._session.end("commit"))

    def rollback(self) -> None:
        """Discards the changes and unlocks the key."""
        self._session.run(self._session.end("rollback"))


class AsyncEntity(BaseEntity[V], AsyncSnapshot[V]):
    """An `Entity` whose reads, `commit` and `rollback` are awaited."""

    @property
    def snapshot(self) -> AsyncSnapshot[V]:
        """Reads what is durable, without the lock."""
        return AsyncSnapshot(self._session)

    async def timer(self, name: str) -> datetime | None:
        """When the timer fires next, or None if it is not set."""
        return await self._session.arun(self._time(named("timers", name)))

    async def expiry(self) -> datetime | None:
        """When the entity is deleted, or None."""
        return await self._session.arun(self._time("/expiry"))

    async def has_job(self, name: str) -> bool:
        """Whether the job has been started and has not ended."""
        return await self._session.arun(self._has_job(name))

    async def resume_job(self, name: str) -> bool:
        """Lets a failed job that was kept continue, once this transaction commits. Returns False if there is no such job.

        `Entity.resume_job` has the details.
        """
        return await self._session.arun(self._resume_job(name))

    async def signal_job(self, job: str, name: str, value: object) -> bool:
        """Commits a value for the job's `wait_for(name)` with this transaction. It is kept if the job does not wait yet.

        `Entity.signal_job` has the details.
        """
        return await self._session.arun(self._signal_job(job, name, value)) or _refused(job, name, is_awaited=True)

    async def send_event(self, job: str, name: str, value: object) -> bool:
        """Commits one of the values that the job takes in order, with `next_event(name)`.

        `Entity.send_event` has the details.
        """
        return await self._session.arun(self._signal_job(job, name, value, is_event=True)) or _refused(job, name, is_awaited=True)

    async def take_unread_signals(self, job: str, model: Any = Any) -> list[tuple[str, Any]]:
        """Removes and returns the names and values of the signals and events that jobs of this name had not consumed when they ended.

        `Entity.take_unread_signals` has the details.
        """
        return await self._session.arun(self._take_unread_signals(job, model))

    @overload
    async def call(self, kind: Kind, key: Key, message: Call[T], *, idempotency_key: str | None = None) -> T: ...
    @overload
    async def call(self, kind: Kind, key: Key, message: object, reply: type[T], *, idempotency_key: str | None = None) -> T: ...
    # Where the reply does not fit its use, mypy tries further overloads. The next two keep it from reaching `Any`.
    @overload
    async def call(self, kind: Kind, key: Key, message: Call[Any], *, idempotency_key: str | None = None) -> object: ...
    @overload
    async def call(self, kind: Kind, key: Key, message: object, reply: type[object], *, idempotency_key: str | None = None) -> object: ...  # type: ignore[overload-cannot-match]
    @overload
    async def call(self, kind: Kind, key: Key, message: object, reply: Any = None, *, idempotency_key: str | None = None) -> Any: ...
    async def call(self, kind: Kind, key: Key, message: object, reply: Any = None, *, idempotency_key: str | None = None) -> Any:
        """Runs the handler that `kind` has for the message, and returns its result. Raises `CallError`.

        `Entity.call` has the details.
        """
        return await _wire.arun(kind._call(self._session, key, message, reply, idempotency_key))

    async def commit(self) -> None:
        """Makes the changes durable and unlocks the key. Afterwards `get` the value again."""
        await self._session.arun(self._session.end("commit"))

    async def rollback(self) -> None:
        """Discards the changes and unlocks the key."""
        await self._session.arun(self._session.end("rollback"))


class transaction(Generic[V]):
    """An entity outside any request, for `with` or `async with`. The end of the block commits, and an exception rolls back.

    The transactions of one process for one entity run in the order in which they are entered, and share commits.
    Raises `FunkError` with 421 if another node owns the key, and with 412 if the key has changed its owner since `epoch`.

    With `pipelined`, reads return changes that are not durable yet. Pass what you read to nothing but the entity until the block has ended.

    It runs on the key's owner, and needs FUNK_STATE_URL_FILE.
    """

    def __init__(self, key: Key, epoch: int | None = None, *, kind: Kind[V] | None = None, pipelined: bool = False) -> None:
        self._session, self._epoch = OutsideSession(kind, kind._key(key) if kind else key_text(key), pipelined), epoch

    def _begin(self) -> Steps[None]:
        self._session.is_nested = any(isinstance(session, OutsideSession) for session in _running.open_sessions())
        yield from self._session.begin(self._epoch, may_defer=True)
        _running.begin_transaction(self._session)

    def __enter__(self) -> Entity[V]:
        self._session.run(self._begin())
        return Entity(self._session)

    def __exit__(self, error: type[BaseException] | None, *_: object) -> None:
        self._session.run(self._session.finish(error is None))

    async def __aenter__(self) -> AsyncEntity[V]:
        await self._session.arun(self._begin())
        return AsyncEntity(self._session)

    async def __aexit__(self, error: type[BaseException] | None, *_: object) -> None:
        await self._session.arun(self._session.finish(error is None))
