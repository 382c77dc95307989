"""One attempt of a job: its steps and waits, which may run at once, and how it ends.

The logic is written once, as coroutines. For a `def` handler they block instead of suspending, so `complete` can run them in any thread.
"""

import asyncio
import inspect
import json
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from typing import Any, NoReturn

from . import _running, _wire
from ._codec import Codec, load
from ._errors import CutOff, GiveUp, causes, load_error, reason_to_give_up, store_error, time_of_error
from ._mutex import Mutex
from ._replay import Replay
from ._session import Session, Suspended
from ._tasks import start_thread
from ._wire import EXCUSED, FunkError, Pause, Steps, T, body_of, named, operation, query

Reply = dict[str, Any]
Action = Callable[[str], Any]

NOT_STORED, WAITING, FAILED, TIMED_OUT, PENDING = 201, 202, 203, 204, 205
MAX_RESULT_BYTES = 512 << 10
# In seconds: how often a wait asks for its outcome while steps run, and how long a branch may take from one step to the next.
POLL_INTERVAL = 0.1
SETTLING_TIME = 0.002
# For so long a wait in a task of its own keeps the attempt running, because another branch may be on its way to a step.
BRANCH_TIME = 2
# How long a step waits to be cancelled as it was in an earlier attempt.
CUT_OFF_TIME = 10
# A result needs several turns of the event loop to pass through nested tasks.
SETTLING_TURNS = 20

# The turn that the running code holds, and in the action of a step, one item for each operation that this awaits.
_turn: ContextVar[object] = ContextVar("funk_turn", default=None)
_nested: ContextVar[list[None] | None] = ContextVar("funk_nested", default=None)


class NotYet(Exception):
    """With this an action asks to run again, although nothing has failed."""


def complete(work: Coroutine[Any, Any, T]) -> T:
    try:
        work.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("only tasks suspend")


def _retrieve(task: Any) -> None:
    """Keeps asyncio from logging the exception of a task that nobody awaits any more."""
    if not task.cancelled():
        task.exception()


def _pause(seconds: float, until: Future[Any] | None = None) -> Steps[None]:
    yield Pause(seconds, until)


class Attempt:
    def __init__(self, session: Session) -> None:
        self._session = session
        self._lock = threading.RLock()
        # Completed when one of the following fields changes. It exists only while a branch may wait for that.
        self._changed: Future[None] | None = None
        # The steps and waits that have begun and not ended, and how many of them are pending.
        self._open = self._pending = 0
        self._steps: set[str] = set()
        self._wait: str | None = None
        # Who has the transaction for itself. Not fair, so that a step whose action awaits nothing overlaps no other.
        self._transaction = Mutex(is_fair=False)
        # Steps ask for their retries one at a time. Otherwise, of many steps some would always be asking, and the attempt could not end.
        self._asking = Mutex(is_fair=True)
        # The steps whose actions are running.
        self._running: set[str] = set()
        # The steps that have lost a race but still run. The job has the transaction again, so their outcomes are dropped.
        self._lost: set[str] = set()
        # The last exception of each step, oldest first.
        self._raised: dict[str, BaseException] = {}
        # When each of the errors occurred that are about to be raised. The future completes once its error is the earliest.
        self._raising: dict[Future[None], float] = {}
        # The steps whose cancellation needs no record: those of a race, and those that have an error.
        self._recorded: set[str] = set()
        self._replay = Replay()
        self._turns = 0
        self._task: object = None
        self._has_returned = False
        self._active_at = time.monotonic()
        # Once this is set, running steps still store their results, but no other begins.
        self.error: BaseException | None = None

    def _notify(self, opened: int = 0, pending: int = 0) -> None:
        with self._lock:
            self._open += opened
            if opened:
                self._active_at = time.monotonic()
            self._pending += pending
            changed, self._changed = self._changed, None
        if changed:
            changed.set_result(None)

    def _next_change(self) -> Future[None]:
        with self._lock:
            self._changed = self._changed or Future()
            return self._changed

    async def beside(self, steps: Steps[T]) -> T:
        """Runs what is no part of the transaction."""
        return await _wire.arun(steps) if _wire.is_in_event_loop() else _wire.run(steps)

    async def _until(self, condition: Callable[[], bool]) -> None:
        if condition():
            return
        while (changed := self._next_change()) and not condition():
            await self.beside(_pause(60, changed))

    async def _run(self, steps: Steps[T]) -> T:
        if not _wire.is_in_event_loop():
            return self._session.run(steps)
        # A branch that is cancelled must not fail the transaction of the others.
        task = asyncio.ensure_future(self._session.arun(steps))
        task.add_done_callback(_retrieve)
        return await asyncio.shield(task)

    def _has_turn(self) -> bool:
        return (own := _turn.get()) is not None and own is self._transaction.holder

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Keeps other branches from ending the transaction."""
        if self._has_turn():
            yield
            return
        token = _turn.set(own := object())
        try:
            await self.beside(self._transaction.acquire(own))
            yield
        finally:
            _turn.reset(token)
            self._turns += 1
            self._transaction.release(own)
            self._notify()

    def abort(self, error: BaseException) -> NoReturn:
        """Ends the attempt. A job that caught this error would continue as if a step had failed, or a wait were over."""
        self.error = self.error or error
        self._notify()
        raise Suspended from error

    @contextmanager
    def _or_abort(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self.abort(error)

    def _check_alone(self, others: int) -> None:
        """All steps share one transaction, so one would commit or discard what another has changed so far."""
        if others and self._session.has_changes():
            text = "steps that overlap cannot change the entity; use update_once(), and not inside a step"
            self._session.failure = FunkError(500, text)
            raise self._session.failure

    async def _commit(self, method: str, path: str, body: bytes = b"", *, others: int | None = None) -> Reply:
        async with self.turn():
            with self._or_abort():
                self._check_alone(len(self._running) if others is None else others)
                return await self._run(self._session.commit_with(operation(method, path, body)))

    def encode(self, name: str, model: Any, result: object) -> bytes:
        """A retry would only repeat the action, so a result that cannot be stored ends the job."""
        try:
            data = Codec().encode(model, result, is_strict=True)
            if len(data) > MAX_RESULT_BYTES:
                raise ValueError(f"it has {len(data)} bytes; at most {MAX_RESULT_BYTES} are allowed")
        except Exception as error:
            self.abort(GiveUp(f"the result of {name!r} cannot be stored: {error}"))
        return data

    def decode(self, model: Any, data: bytes) -> Any:
        try:
            return load(model, data)
        except Exception:
            # Only now, because entering these takes longer than replaying a step.
            with self._or_abort(), self._session.reading():
                raise

    async def load_replay(self) -> None:
        has_more = True
        while has_more:
            self._replay.add(page := await self._session.arun(self._session.read_outcomes()))
            has_more = page["more"]

    def require_workflows(self) -> None:
        if not self._session.has_workflows:
            self.abort(FunkError(EXCUSED, "this needs `funk proxy` 0.1.3 or later on all nodes"))

    @contextmanager
    def _opened(self) -> Iterator[None]:
        self._session.require_current()
        if self.error:
            raise Suspended
        # The first operation that a step awaits takes that step's place.
        siblings = [None] if (nested := _nested.get()) is None else nested
        self._notify(opened=bool(siblings))
        siblings.append(None)
        try:
            yield
        finally:
            siblings.pop()
            self._notify(opened=-bool(siblings))

    async def _idle(self, since: float, is_due: Callable[[], bool] = bool) -> None:
        """Returns when a pending operation should ask again. Ends the attempt if all are pending."""
        is_branch = _wire.is_in_event_loop() and asyncio.current_task() is not self._task

        def is_idle() -> bool:
            if is_branch and not self._has_returned and time.monotonic() < self._active_at + BRANCH_TIME:
                return False
            return self._pending >= self._open and not is_due() and not self._session.is_busy

        self._notify(pending=1)
        try:
            deadline = since + POLL_INTERVAL
            while not (self.error or self._session.is_waiting):
                changed = self._next_change()
                if is_idle():
                    await self._settle()
                    if is_idle() and not self.error:
                        async with self.turn():
                            # The handler's last changes belong to the job's end, and the next attempt makes them again.
                            if self._has_returned:
                                await self._run(self._session.end("rollback"))
                            await self._commit("POST", "/suspend", others=0)
                            self._session.is_waiting = True
                # Asking would commit the transaction of another branch.
                elif (is_due() or time.monotonic() >= deadline) and not self._session.is_in_transaction:
                    return
                elif is_due() and not self._running:
                    return
                else:
                    await self.beside(_pause(POLL_INTERVAL, changed))
            raise Suspended
        finally:
            self._notify(pending=-1)

    async def _settle(self) -> None:
        for _ in range(SETTLING_TURNS * _wire.is_in_event_loop()):
            await asyncio.sleep(0)
        await self.beside(_pause(SETTLING_TIME))

    async def step(self, name: str, action: Action, model: Any, policy: Mapping[str, str] | None = None, *, is_update: bool = False) -> Any:
        if self._transaction.holder is None and not self.error and self._session.is_settled and (data := self._replay.take_result(name)) is not None:
            self._active_at = time.monotonic()
            return self.decode(model, data)
        with self._opened():
            with self._or_abort(), self._lock:
                path = named("steps", name)
                if name in self._steps:
                    raise FunkError(500, f"the job runs the step {name!r} twice at once; give each its own name")
                self._replay.check_unused("steps", name)
                if policy:
                    self.require_workflows()
                self._steps.add(name)
            try:
                async with self.turn() if is_update else nullcontext():
                    data = await self._try(name, path, action, model, policy, is_update)
                self._replay.note_ended("steps", name)
                return self.decode(model, data)
            except (Exception, asyncio.CancelledError) as error:
                self._raised.pop(name, None)
                self._raised[name] = error
                if isinstance(error, asyncio.CancelledError) and self._session.has_workflows and name not in self._recorded:
                    self._session.cancellations.append(operation("PUT", f"{path}/error", store_error(CutOff(f"the step {name} was cancelled"))))
                raise
            finally:
                self._steps.remove(name)
                self._lost.discard(name)
                self._recorded.discard(name)

    async def _try(self, name: str, path: str, action: Action, model: Any, policy: Mapping[str, str] | None, is_update: bool) -> bytes:
        session = self._session
        begin = path + "?errors=true" * session.has_workflows
        is_exclusive = is_update and _nested.get() is None

        def others() -> int:
            return 0 if is_exclusive else len(self._running) - 1

        while True:
            async with self.turn():
                # Another branch may have had the turn when this step was called.
                if session.is_settled and (data := self._replay.take_result(name)) is not None:
                    return data
                reply = await self._commit("POST", begin)
            while reply["status"] == PENDING:
                reply = await self._ask_again(begin)
            if reply["status"] != NOT_STORED:
                break
            if name in self._lost:
                raise Suspended
            self._running.add(name)
            token = _nested.set([])
            step_token = _running.step_id.set(step_id := body_of(reply).decode())
            try:
                result = action(step_id)
                result = await result if _wire.is_in_event_loop() and inspect.isawaitable(result) else result
                if name in self._lost:
                    raise Suspended
                data = self.encode(name, model, result)
            except BaseException as error:
                if name in self._lost or not await self._fail(name, error, policy, others):
                    raise
            else:
                async with self.turn():
                    await self._commit("PUT", path, data, others=others())
                return data
            finally:
                _nested.reset(token)
                _running.step_id.reset(step_token)
                self._running.discard(name)
        if reply["status"] == FAILED:
            self._recorded.add(name)
            raise await self._stored_error(body_of(reply))
        return body_of(reply)

    async def _ask_again(self, path: str) -> Reply:
        """Asks, after a pause, whether the retry of a step is due."""
        own, since = object(), time.monotonic()
        try:
            # The step that is asking may need the turn.
            if not self._has_turn():
                self._notify(pending=1)
                try:
                    await self.beside(self._asking.acquire(own))
                finally:
                    self._notify(pending=-1)
            await self._idle(since)
            return await self._commit("POST", path)
        finally:
            self._asking.release(own)

    async def _stored_error(self, stored: bytes) -> Exception:
        with self._or_abort(), self._session.reading():
            error, at = load_error(stored), time_of_error(stored)
        if isinstance(error, CutOff):
            await self.beside(_pause(CUT_OFF_TIME))
        else:
            await self._await_earlier(at)
        return error

    async def _await_earlier(self, at: float) -> None:
        """Holds an error back until other branches have got their stored results, and their errors from before this time."""
        own: Future[None] = Future()
        with self._lock:
            self._raising[own] = at
        try:
            # Other branches cannot run while an update has the turn.
            while _turn.get() is None and self._open > 1:
                if not own.done() and self._earliest_error() is not own:
                    await self.beside(_pause(60, own))
                turns = self._turns
                await self._settle()
                if turns == self._turns and self._transaction.is_unused and self._earliest_error() is own:
                    break
        finally:
            with self._lock:
                del self._raising[own]
                self._turns += 1
                if (earliest := self._earliest_error()) and not earliest.done():
                    earliest.set_result(None)

    def _earliest_error(self) -> Future[None] | None:
        with self._lock:
            return min(self._raising, key=self._raising.__getitem__, default=None)

    async def _fail(self, name: str, error: BaseException, policy: Mapping[str, str] | None, others: Callable[[], int]) -> bool:
        """Discards the changes of an action, and reports its error. Returns whether the policy retries the step."""
        session = self._session
        if session.is_waiting or session.cancelled.is_set() and not isinstance(error, Exception):
            return False
        async with self.turn():
            if session.failure:
                self.abort(session.failure)
            with self._or_abort():
                self._check_alone(others())
                if not others():
                    await self._run(session.end("rollback"))
            if session.is_unreadable(error):
                self.abort(error)
            if not (isinstance(error, Exception) and session.has_workflows):
                return False
            self._replay.stop()
            parameters = query(policy) if policy and not reason_to_give_up(error) else ""
            stored = b"" if isinstance(error, NotYet) else store_error(error)
            if (await self._commit("PUT", f"/steps/{name}/error{parameters}", stored, others=others()))["status"] == PENDING:
                return True
        self._recorded.add(name)
        self._running.discard(name)
        await self._await_earlier(time_of_error(stored))
        return False

    async def wait(self, resource: str, name: str, after: str | None, body: bytes = b"", start: Callable[[], Callable[[], bool]] = lambda: bool) -> Reply:
        """`start` is called if the wait is pending. Its result says when to ask again at once."""
        session = self._session
        with self._opened():
            with self._or_abort(), self._lock:
                self._replay.check_unused(resource, name)
                skip = self._replay.event_counts.get(name) if resource == "events" and self._replay.has_pages else None
                path = named(resource, name) + query({"after": after, "skip": skip, "poll": "true" if session.has_workflows else None}).removesuffix("?")
                if self._wait is not None:
                    advice = "use race() for the first of them, or wait for one after the other"
                    raise FunkError(EXCUSED, f"the job waits for {self._wait!r} and {name!r} at once; {advice}")
                if self._transaction.holder is None and session.is_settled and (replayed := self._replay.take_wait(resource, name)):
                    self._replay.note_ended(resource, name)
                    return replayed
                self._wait = name
            try:
                # The callbacks of `after_commit` may use the entity, which they cannot once the job waits.
                if session.has_callbacks:
                    await self._commit("POST", "/commit")
                is_due = None
                while (reply := await self._commit("POST", path, body))["status"] == PENDING:
                    await self._idle(time.monotonic(), is_due := is_due or start())
            except asyncio.CancelledError:
                # The proxy may have counted an event that this wait has not returned.
                self._replay.stop()
                session.cancellations += [operation("DELETE", "/waits")] * session.has_workflows
                raise
            finally:
                self._wait = None
            if reply["status"] == WAITING:
                session.is_waiting = True
                raise Suspended
            self._replay.note_ended(resource, name)
            return reply

    async def race(self, name: str, sources: list[dict[str, str]], steps: Mapping[str, Callable[[], Coroutine[Any, Any, Any]]], after: str | None) -> Reply | None:
        """The winner. One that is a step has its result as `value`."""
        self.require_workflows()
        started: dict[str, Any] = {}

        def end(task: Any) -> None:
            _retrieve(task)
            self._notify(opened=-1)

        def start() -> Callable[[], bool]:
            self._lost -= steps.keys() - self._steps
            self._recorded |= steps.keys()
            for step, run in steps.items():
                # Counted from now, because its task or thread may be slow to start.
                self._notify(opened=1)
                started[step] = asyncio.create_task(run()) if _wire.is_in_event_loop() else start_thread(complete, run())
                started[step].add_done_callback(end)
            return lambda: any(task.done() for task in started.values())

        try:
            reply = await self.wait("races", name, after, json.dumps(sources).encode(), start)
            if reply["status"] == TIMED_OUT:
                return None
            winner: Reply = json.loads(body_of(reply))
            if winner["type"] != "step":
                return winner
            if winner["name"] not in steps:
                self.abort(FunkError(EXCUSED, f"the step {winner['name']!r} has won the race {name!r}, which no longer has it"))
            if (task := started.get(winner["name"])) is None:
                return winner | {"value": await steps[winner["name"]]()}
            await self._until(task.done)
            if self.error:
                raise Suspended
            return winner | {"value": task.result()}
        finally:
            if cancelled := [task for task in started.values() if task.cancel()]:
                await asyncio.wait(cancelled)
            # A thread cannot be cancelled, so the attempt waits for it before it ends.
            self._lost |= {step for step, task in started.items() if not task.done()}
            self._running -= self._lost

    async def drained(self) -> None:
        await self._until(lambda: self._open <= 0)

    async def run(self, handler: Awaitable[object], may_give_up: bool) -> None:
        """Returns when the handler and all steps have ended, or the job waits."""
        session = self._session
        self._task = asyncio.current_task()
        try:
            await handler
            self._has_returned = True
        except asyncio.CancelledError:
            raise
        except BaseException as raised:
            self.error = self.error or raised
            self._notify()
            # No running step may commit what the handler has left.
            async with self.turn():
                with suppress(FunkError):
                    self._check_alone(len(self._running))
        await self.drained()
        # Once it waits, nothing that the handler does counts.
        if session.is_waiting or not (error := self.error):
            return
        reason = reason_to_give_up(error) if may_give_up else None
        unhandled: list[str] = []
        for name, own in self._raised.items():
            # The branches that the error has cancelled run again with it.
            if any(own is cause for cause in causes(error)) or (unhandled and isinstance(own, asyncio.CancelledError)):
                unhandled.append(name)
        if reason or (unhandled and session.has_workflows and not session.cancelled.is_set()):
            await session.arun(session.end("rollback"))
            if reason:
                await session.arun(session.commit_with(operation("POST", "/fail", reason.encode(errors="replace"))))
                return
            for name in unhandled:
                await session.arun(session.commit_with(operation("DELETE", f"/steps/{name}/error")))
        raise error
