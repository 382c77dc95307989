"""One attempt of a job: its steps and waits, which may run at once, and how it ends."""

import asyncio
import json
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, NoReturn

from . import _forks, _running, _wire
from ._branches import Branches, beside, complete, nested_operations, pause, retrieve, settle, shielded
from ._codec import Codec, load, read
from ._due import WAIT, Due
from ._errors import CutOff, StepConflict, Unstorable, as_exception, causes, load_error, reason_to_give_up, store_error
from ._forks import Forks
from ._mutex import Mutex
from ._order import Order
from ._permits import PERMITTED, Permit
from ._replay import Replay
from ._schema import Migrate
from ._session import Session, Suspended
from ._spans import Span
from ._steps import NO_OPTIONS, Options, Step, in_version, with_version
from ._tasks import start_thread
from ._tries import CONFLICT, LOST, Try
from ._wire import EXCUSED, MAX_NAME_BYTES, FunkError, Steps, T, body_of, named, operation, query

Reply = dict[str, Any]
Action = Callable[[str], Any]

NOT_STORED, WAITING, FAILED, TIMED_OUT, PENDING, EARLY = 201, 202, 203, 204, 205, 207
MAX_RESULT_BYTES = 512 << 10
# In seconds: how often a pending operation checks what nothing reports.
POLL_INTERVAL = 0.1
# For so long a wait in a task of its own keeps the attempt running, because another branch may be on its way to a step.
BRANCH_TIME = 2
# For so long after the end of a limited step or a child, its pending siblings keep the attempt running. One of them is likely to follow.
ADMISSION_TIME = 1
# How long a step waits to be cancelled as it was in an earlier attempt.
CUT_OFF_TIME = 10
# For so long after its last step, a task or thread that the job has not awaited may delay the job's end.
FORK_TIME = 30


class NotYet(Exception):
    """With this an action asks to run again, although nothing has failed."""


class Race(NamedTuple):
    name: str
    # Completed at the race's end. In a thread, that takes the place of a cancellation.
    ended: Future[None]


@dataclass(slots=True)
class Operation:
    """One call of a step or a wait."""

    name: str
    # The calling code may know the errors before this turn.
    seen: int
    # Only for a step of a race.
    race: Race | None = None
    # That of its outcome, until the job gets it.
    turn: int | None = None

    @property
    def lost(self) -> Future[None] | None:
        return self.race.ended if self.race else None

    def noting_turn(self, request: Steps[Reply]) -> Steps[Reply]:
        """A request is completed even if its task is cancelled, and later outcomes would wait for its turn."""
        reply = yield from request
        self.turn = reply.get("turn")
        return reply


def _unless_lost(reply: Reply) -> Reply:
    if reply["status"] == LOST:
        raise asyncio.CancelledError
    return reply


class Attempt:
    def __init__(self, session: Session, version: int = 1, *, marks_steps: bool = True) -> None:
        self._forks = session.forks = Forks()
        self._session = session
        # The version of the job in this program.
        self._version = version
        self._wants_permits = not marks_steps
        self._permit: Permit | None = None
        self._branches = Branches()
        self._order = Order(lambda: self._branches.is_turn_wanted, lambda: bool(self.error))
        # Guards the names of the steps and waits that have begun and not ended.
        self._lock = threading.RLock()
        self._steps: set[str] = set()
        # Those of the steps that have a limit, and until when they keep the attempt running.
        self._limited: set[str] = set()
        self._lingers_until = 0.0
        # Only one of the steps that back off watches the attempt. Otherwise each change would wake them all.
        self._watching = Mutex(is_fair=True)
        self._due = Due(session, self._wake, self._note_failure)
        session.on_conflict = self._interrupt
        # The last exception of each step, oldest first.
        self._raised: dict[str, BaseException] = {}
        self._replay = Replay()
        # One item for each explicit commit or rollback that waits for its turn or its reply.
        self._ends: list[None] = []
        # Once this is set, running steps still store their results, but no other begins.
        self.error: BaseException | None = None
        # Whether the job has called `set_result`, which overrides its return value.
        self.has_result = False
        self.span = Span()

    def _wake(self, steps: Iterable[str]) -> None:
        self._watching.wake(steps)
        self._branches.notify()

    async def _run(self, session: Session, steps: Steps[T]) -> T:
        return await session.arun(steps) if _wire.is_in_event_loop() else session.run(steps)

    def abort(self, error: BaseException) -> NoReturn:
        """Ends the attempt. A job that caught this error would continue as if a step had failed, or a wait were over."""
        self.error = self.error or error
        self._branches.notify()
        raise Suspended from error

    def _note_failure(self, error: FunkError) -> None:
        """The proxy has ended the attempt, or is gone."""
        self.error = self.error or error
        self._session.failure = self._session.failure or error

    def _interrupt(self, error: FunkError) -> NoReturn:
        self._note_failure(error)
        self.abort(error)

    @contextmanager
    def _or_abort(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self.abort(error)

    def _is_abandoned(self, lost: Future[None] | None = None) -> bool:
        """Whether the running code belongs to a try that has ended, or to a step that has lost its race."""
        own = self._session.current
        return (isinstance(own, Try) and own.has_ended) or (lost is not None and lost.done())

    def _check_wanted(self, lost: Future[None] | None = None) -> None:
        """Stops abandoned code, and leaves the attempt alone."""
        if isinstance(own := self._session.current, Try):
            own.check_running()
        if lost is not None and lost.done():
            raise asyncio.CancelledError

    async def _send(self, own: Session, steps: Steps[T]) -> T:
        """Runs steps that end the transaction of `own`."""
        async with self._branches.turn():
            with self._or_abort():
                return await self._run(own, steps)

    async def _commit(self, call: Operation, path: str, body: bytes = b"", *, is_repeated: bool = False) -> Reply:
        """Ends the transaction of the running code."""
        own = self._session.current
        async with self._branches.turn():
            try:
                return await self._run(own, call.noting_turn(own.commit_with(operation("POST", path, body), is_repeated=is_repeated)))
            except Exception as error:
                self._check_wanted()
                self.abort(error)

    async def end(self, how: Literal["commit", "rollback"]) -> None:
        own = self._session.current
        self._ends.append(None)
        try:
            async with self._branches.turn():
                self._check_wanted()
                # This commit may cancel or replace the job.
                self._permit = None
                await self._run(own, own.end(how))
        finally:
            self._ends.pop()

    def encode(self, name: str, model: Any, result: object, *, has_version: bool = False) -> bytes:
        """A retry would only repeat the action, so a result that cannot be stored ends the job."""
        try:
            data = Codec().encode(model, result, is_strict=True)
            data = with_version(self._version, data) if has_version else data
            if len(data) > MAX_RESULT_BYTES:
                raise ValueError(f"it has {len(data)} bytes; at most {MAX_RESULT_BYTES} are allowed")
        except Exception as error:
            self.abort(Unstorable(f"the result of {name!r} cannot be stored: {error}"))
        return data

    def decode(self, model: Any, data: bytes, *, has_version: bool = False, migrate: Migrate | None = None) -> Any:
        try:
            return read(model, in_version(self._version, data, model, migrate)) if has_version else load(model, data)
        except Exception:
            # Only now, because entering these takes longer than replaying a step.
            with self._or_abort(), self._session.reading():
                raise

    async def load_replay(self) -> None:
        has_more = True
        while has_more:
            self._replay.add(page := await self._session.arun(self._session.read_outcomes()))
            has_more = page["more"]

    def _new_call(self, name: str, race: Race | None = None) -> Operation:
        # A race looks after its own tasks.
        if not race:
            self.forks.note_caller()
        self._order.note_call()
        return Operation(name, self._forks.seen(), race)

    @contextmanager
    def _opened(self, call: Operation) -> Iterator[None]:
        self._check_wanted()
        _running.branch_of.set(self._session)
        if self.error:
            raise Suspended
        with self._branches.opened():
            try:
                yield
            finally:
                if call.turn is not None:
                    self._order.pass_over(call.turn)

    async def _deliver(self, call: Operation, *, is_error: bool = False) -> None:
        """Returns when the job may get the outcome."""
        turn, call.turn = call.turn, None
        if turn is not None and (self._is_using_entity() or not self._order.take(turn)):
            with self._branches.opened():
                await self._order.wait(turn, self._flush)
        if is_error and turn is not None:
            self._forks.note_error(turn)

    def _is_calling(self) -> bool:
        """Beside running steps, waiting for calls would make those of all branches wait for each other."""
        return bool(self._session.calls) and not self._session.tries

    def _is_using_entity(self) -> bool:
        """Whether the job's own code may be changing its entity."""
        session = self._session
        is_own = not (self.error or session.is_waiting or session.holds_changes or session.is_used_without_context)
        return is_own and (session.is_in_transaction or self._is_calling())

    def _is_changing(self) -> bool:
        """Whether the job's own code is in the middle of a transaction, and not blocked by a step or a wait."""
        return self._is_using_entity() and bool(self._session.is_busy or self._ends or self._is_calling())

    @asynccontextmanager
    async def _turn_at_rest(self) -> AsyncIterator[None]:
        """Takes the turn once the job's own code is blocked. So its changes form the same transactions in each attempt (rule W33)."""
        may_wait = not self._branches.has_turn
        while True:
            async with self._branches.turn():
                if not (may_wait and self._is_changing()):
                    yield
                    return
            await settle()

    async def _flush(self) -> None:
        """Commits what the job's own code has changed beside a pending step or wait."""
        session = self._session
        if not self._is_using_entity():
            return
        await settle()
        async with self._turn_at_rest():
            with self._or_abort():
                has_changes = self._is_using_entity() and session.has_changes()
            if has_changes:
                await self._send(session, session.commit_with(operation("POST", "/flush")))

    async def _idle(self, name: str, is_due: Callable[[], bool] = bool, lost: Future[None] | None = None) -> None:
        """Returns when the pending step or wait should ask again. Ends the attempt if all are pending."""
        session, due = self._session, self._due
        is_branch = _wire.is_in_event_loop() and asyncio.current_task() is not self._forks.main

        def is_idle() -> bool:
            if is_branch and not session.holds_changes and time.monotonic() < self._branches.active_at + BRANCH_TIME:
                return False
            if time.monotonic() < self._lingers_until and may_ask():
                return False
            return self._branches.are_all_pending and not (is_due() or session.is_busy or self._is_abandoned(lost))

        def may_ask() -> bool:
            """Asking must not commit half of another branch's transaction."""
            return session.current.holds_changes or not session.current.is_locked

        self._branches.notify(pending=1)
        try:
            while (changed := self._branches.next_change()) and not (self.error or session.is_waiting or due.is_closed):
                self._check_wanted(lost)
                if name in due.names and may_ask():
                    return
                if is_idle():
                    await settle()
                    await shielded(self._suspend_if(is_idle))
                elif is_due() and (may_ask() or not session.tries):
                    return
                else:
                    due.watch()
                    is_notified = not (name in due.names or is_due() or self._branches.are_all_pending)
                    await pause(60 if is_notified else POLL_INTERVAL, changed)
            raise Suspended
        finally:
            due.names.discard(name)
            self._branches.notify(pending=-1)

    async def _suspend_if(self, is_idle: Callable[[], bool]) -> None:
        session = self._session
        async with self._branches.turn():
            if not is_idle() or self.error or session.is_waiting:
                return
            await self._send(session, session.commit_with(operation("POST", "/suspend")))
            session.is_waiting = True

    async def step(self, name: str, action: Action, model: Any, options: Options = NO_OPTIONS, *, is_update: bool = False, race: Race | None = None) -> Any:
        call = self._new_call(name, race)
        with self._lock:
            permit, self._permit = self._permit, None
        if self._branches.is_turn_free and not self.error and (data := self._take_replayed(call)) is not None:
            self._branches.active_at = time.monotonic()
            await self._deliver(call)
            return self.decode(model, data, has_version=True, migrate=options.migrate)
        with self._opened(call):
            with self._or_abort(), self._lock:
                path = named("steps", name)
                if name in self._steps:
                    raise FunkError(500, f"the job runs the step {name!r} twice at once; give each its own name")
                self._replay.check_unused("steps", name)
                if options.limit or options.child:
                    self._check_may_queue(name, options)
                self._steps.add(name)
            outcome = None
            try:
                while True:
                    async with self._turn_at_rest() if is_update else self._queued(name, path) if options.limit or options.child else nullcontext():
                        outcome = await self._outcome(call, path, action, model, options, permit)
                    if outcome is not None:
                        break
                    await self._await_other_branches()
                await self._deliver(call, is_error=isinstance(outcome, Exception))
                if isinstance(outcome, CutOff):
                    await pause(CUT_OFF_TIME, call.lost)
                if isinstance(outcome, Exception):
                    raise outcome
                self._replay.note_ended("steps", name)
                return self.decode(model, outcome, has_version=True, migrate=options.migrate)
            except (Exception, asyncio.CancelledError) as error:
                self._raised.pop(name, None)
                if isinstance(error, Exception) or (isinstance(outcome, Exception) and not isinstance(outcome, CutOff)):
                    self._raised[name] = error
                elif outcome is None and not race:
                    cut_off = store_error(CutOff(f"the step {name} was cancelled"))
                    self._session.cancellations.append(operation("PUT", f"{path}/error?cut_off=true", cut_off))
                # Others may have begun to await the task meanwhile.
                if not race:
                    self.forks.note_caller()
                raise
            finally:
                self._steps.remove(name)

    async def _await_other_branches(self) -> None:
        """An early step or wait is not pending, because the attempt must go on until the other branches have caught up (rule W31)."""
        await pause(POLL_INTERVAL)
        if self.error:
            raise Suspended

    @property
    def forks(self) -> Forks:
        """Those of the running code."""
        return own.forks if isinstance(own := self._session.current, Try) else self._forks

    def _check_may_queue(self, name: str, options: Options) -> None:
        if isinstance(outer := self._session.current, Try):
            limited = f"the step {name!r} has a limit, and could deadlock inside the step {outer.name!r}; put the limit on the outer step"
            # An action that catches the error must not store a result without this step.
            outer.failure = FunkError(EXCUSED, f"the child {name!r} is run inside a step; run it from the job's own code" if options.child else limited)
            raise outer.failure

    @asynccontextmanager
    async def _queued(self, name: str, path: str) -> AsyncIterator[None]:
        """Surrounds all tries of a step that has a limit or a child."""
        self._limited.add(name)
        try:
            yield
        except (asyncio.CancelledError, Suspended):
            # The attempt may continue for long before its next commit, or its end, would free the place.
            if not self._session.is_waiting:
                await shielded(self._leave_limit(path))
            raise
        finally:
            with self._lock:
                self._limited.remove(name)
                self._lingers_until = time.monotonic() + ADMISSION_TIME if self._limited else 0

    async def _leave_limit(self, path: str) -> None:
        session = self._session
        # In turn, so that it cannot follow a suspension. A failure stays in the session, and ends the attempt at its next request.
        async with self._branches.turn():
            if not (session.is_waiting or session.failure):
                with suppress(FunkError):
                    await self._run(session, session.leave_limit(path))

    def _take_replayed(self, call: Operation) -> bytes | None:
        if not (self._session.current.is_settled and (outcome := self._replay.take_result(call.name))):
            return None
        call.turn = outcome.turn
        return outcome.data

    def _may_skip_begin(self, name: str, options: Options) -> bool:
        """Whether the request that begins this step would find no outcome, and commit nothing but its mark."""
        is_plain = options is NO_OPTIONS and nested_operations.get() is None and len(name) <= MAX_NAME_BYTES
        return is_plain and self._branches.is_alone and self._session.is_settled and not self._raised and self._replay.is_new(name)

    async def _outcome(self, call: Operation, path: str, action: Action, model: Any, options: Options, permit: Permit | None) -> bytes | Exception | None:
        """Tries the step until it has a result, or an error that the job gets. None means that it is early."""
        session, name = self._session, call.name
        child, argument = options.child or ({}, b"")
        begin = path + query({"errors": "true", "tries": "true", "race": call.race and call.race.name, "seen": call.seen, **child})
        begin += options.limit._query() if options.limit else ""
        async with self._turn_at_rest():
            # Another branch may have had the turn when this step was called.
            if (data := self._take_replayed(call)) is not None:
                return data
            if permit and not permit.has_expired and self._may_skip_begin(name, options):
                reply = {"status": NOT_STORED, "text": f"{permit.step_id(name)} 1"}
            else:
                reply = await self._commit(call, begin, argument)
        if reply["status"] == EARLY:
            return None
        while _unless_lost(reply)["status"] in (PENDING, NOT_STORED):
            self._check_wanted(call.lost)
            if reply["status"] == PENDING:
                reply = await self._ask_again(call, begin, argument)
                continue
            session.tries.add(own := Try(session, name, body_of(reply)))
            try:
                data = self.encode(name, model, await self._act(own, action, options.timeout, call.lost), has_version=True)
                await self._finish(call, own, data)
                return data
            except Exception as error:
                failure = await self._fail(call, own, error, options)
            finally:
                await self._close(own)
            if failure is not None:
                return failure
            reply = await self._commit(call, begin, argument, is_repeated=True)
        if reply["status"] == FAILED:
            with self._or_abort(), session.reading():
                return load_error(body_of(reply))
        return body_of(reply)

    async def _act(self, own: Try, action: Action, timeout: float | None, lost: Future[None] | None) -> Any:
        nested: list[None] = []
        token = nested_operations.set(nested)
        try:
            with self.span.of_try(own.name, own.number) as span:
                try:
                    result = await own.run_action(action, timeout, lost)
                except NotYet:
                    span.outcome = "waiting"
                    raise
                if own.forks.is_used:
                    await self._await_nested(own.forks, lost)
                return result
        finally:
            nested_operations.reset(token)
            # An abandoned action may be inside a pending operation.
            if nested:
                self._wake(self._steps.copy())

    async def _await_nested(self, forks: Forks, lost: Future[None] | None) -> None:
        """Lets the steps end that an action has not awaited. Their errors become the try's."""
        await forks.let_start(0)
        while not forks.have_ended:
            await pause(_forks.POLL_INTERVAL, lost)
            self._check_wanted(lost)
        if error := forks.take_error():
            raise error

    def _shares_transaction(self) -> bool:
        """Whether the open transaction of the job's own code may have changes of the only running try."""
        session = self._session
        return len(session.tries) == 1 and session.is_used_without_context

    async def _finish(self, call: Operation, own: Try, data: bytes) -> None:
        result = operation("PUT", f"/steps/{own.name}" + "?next=true" * self._wants_permits, data)
        async with self._branches.turn():
            reply = _unless_lost(await self._send(own, call.noting_turn(own.finish(result, takes_along=self._shares_transaction()))))
            self._permit = Permit(body_of(reply)) if reply["status"] == PERMITTED else None
        if reply["status"] == CONFLICT:
            raise StepConflict(f"the step {own.name!r} has changed the entity, but what it had read is outdated; use update_once()")

    async def _fail(self, call: Operation, own: Try, error: Exception, options: Options) -> Exception | None:
        """Reports the error of a try. Returns None if the step is retried."""
        session = self._session
        if session.is_waiting:
            raise Suspended
        if failure := own.failure or session.failure:
            self.abort(failure)
        if session.is_unreadable(error):
            self.abort(error)
        own.drop()
        with self._or_abort():
            parameters = options.parameters_after(error, own.number)
            stored = b"" if isinstance(error, NotYet) else store_error(error)
        report = operation("PUT", f"/steps/{own.name}/error" + query(parameters).removesuffix("?"), stored)
        reply = _unless_lost(await self._send(own, call.noting_turn(own.report(report))))
        return None if reply["status"] == PENDING else self._copy(error, stored)

    def _copy(self, error: Exception, stored: bytes) -> Exception:
        """The error as later attempts get it."""
        copy = load_error(stored).with_traceback(error.__traceback__)
        # The limits of a stored error may have dropped a nested `GiveUp`.
        if reason_to_give_up(error) and not reason_to_give_up(copy):
            return error
        # If the copy ends the attempt, so do the errors of the nested steps that have caused it.
        originals = set(map(id, causes(error)))
        self._raised.update({name: copy for name, raised in self._raised.copy().items() if id(raised) in originals})
        return copy

    async def _close(self, own: Try) -> None:
        """Discards what a try without a result has left."""
        session = self._session
        try:
            if own.has_result:
                return
            own.drop()
            if session.is_waiting or session.cancelled.is_set() or not (own.is_locked or own.is_busy or self._shares_transaction()):
                return
            # A further cancellation must not leave the changes to the step's next try.
            await shielded(self._roll_back(own))
        finally:
            own.close()

    async def _roll_back(self, own: Try) -> None:
        session = self._session
        async with self._branches.turn():
            if session.failure:
                return
            if own.is_locked or own.is_busy:
                await self._send(own, own.roll_back())
            if self._shares_transaction() and (session.is_in_transaction or session.has_callbacks):
                await self._send(session, session.end("rollback"))

    async def _ask_again(self, call: Operation, path: str, body: bytes) -> Reply:
        """Asks for the retry of a step, once that may be due."""
        name, lost = call.name, call.lost
        try:
            # The step that is watching may need the turn.
            if not self._branches.has_turn:
                with self._branches.pending():
                    await beside(self._watching.acquire(name, unless=lambda: name in self._due.names or self._is_abandoned(lost)))
            await self._idle(name, lost=lost)
            return await self._commit(call, path, body, is_repeated=True)
        finally:
            self._watching.release(name)

    async def wait(self, resource: str, name: str, after: str | None) -> bytes | None:
        """The signal or event, or None after the timeout."""
        with self._opened(call := self._new_call(name)):
            data = await self._await_outcome(call, resource, after)
            await self._deliver(call)
            return data

    async def _await_outcome(self, call: Operation, resource: str, after: str | None, body: bytes = b"", start: Callable[[], Callable[[], bool]] = lambda: bool) -> bytes | None:
        """`start` is called if the wait is pending. Its result says when to ask again at once."""
        session, name = self._session, call.name
        with self._or_abort(), self._lock:
            self._permit = None
            self._replay.check_unused(resource, name)
            skip = self._replay.event_counts.get(name) if resource == "events" and self._replay.has_pages else None
            path = named(resource, name) + query({"after": after, "skip": skip, "poll": "true", "seen": call.seen})
            if WAIT + name in self._due.waits:
                advice = "give each wait its own name, and take the events of one name in one branch"
                raise FunkError(EXCUSED, f"the job waits for {name!r} twice at once; {advice}")
            if self._branches.is_turn_free and session.current.is_settled and (replayed := self._replay.take_wait(resource, name)):
                self._replay.note_ended(resource, name)
                call.turn = replayed.turn
                return None if replayed.has_timed_out else replayed.data
            self._due.waits.add(WAIT + name)
        try:
            # The callbacks of `after_commit` may use the entity, which they cannot once the job waits.
            if session.current.has_callbacks:
                await self._commit(call, "/commit")
            is_due = None
            async with self._turn_at_rest():
                reply = await self._commit(call, path, body)
            while reply["status"] in (PENDING, EARLY):
                await (self._await_other_branches() if reply["status"] == EARLY else self._idle(WAIT + name, is_due := is_due or start()))
                reply = await self._commit(call, path, body, is_repeated=True)
        except (asyncio.CancelledError, FunkError):
            # It was cancelled or abandoned. The proxy may have counted an event that this wait has not returned.
            self._replay.stop()
            session.cancellations.append(operation("DELETE", named("waits", name)))
            raise
        finally:
            self._due.waits.remove(WAIT + name)
        if reply["status"] == WAITING:
            session.is_waiting = True
            raise Suspended
        self._replay.note_ended(resource, name)
        return None if reply["status"] == TIMED_OUT else body_of(reply)

    async def race(self, name: str, sources: list[dict[str, str]], steps: Mapping[str, Step], after: str | None) -> Reply | None:
        """The winner. One that is a step has its result as `value`."""
        # The race counts as open until its losers have ended. One that backs off could otherwise suspend the attempt.
        with self._opened(call := self._new_call(name)):
            try:
                winner = await self._run_race(call, sources, steps, after)
                if winner and winner["type"] == "step" and "value" not in winner:
                    winner["value"] = await self._stored_winner(name, winner["name"], steps)
            except Exception:
                await self._deliver(call, is_error=True)
                raise
            await self._deliver(call)
            return winner

    async def _stored_winner(self, race: str, name: str, steps: Mapping[str, Step]) -> Any:
        if name not in steps:
            self.abort(FunkError(EXCUSED, f"the step {name!r} has won the race {race!r}, which no longer has it"))
        # The race must not keep the attempt running while this step backs off.
        with self._branches.pending():
            return await self.step(name, *steps[name]._arguments)

    async def _run_race(self, call: Operation, sources: list[dict[str, str]], steps: Mapping[str, Step], after: str | None) -> Reply | None:
        """The winner has no `value` if an earlier attempt has run it."""
        started: dict[str, Any] = {}
        race = Race(call.name, Future())

        async def run(step: str) -> Any:
            # `start` has counted the step already.
            nested_operations.set([])
            return await self.step(step, *steps[step]._arguments, race=race)

        def note_done(task: Any) -> None:
            retrieve(task)
            self._branches.notify(opened=-1)

        def start() -> Callable[[], bool]:
            for step in steps:
                # Counted from now, because its task or thread may be slow to start.
                self._branches.notify(opened=1)
                started[step] = asyncio.create_task(run(step)) if _wire.is_in_event_loop() else start_thread(complete, run(step))
                started[step].add_done_callback(note_done)
            return lambda: any(task.done() for task in started.values())

        try:
            if (data := await self._await_outcome(call, "races", after, json.dumps(sources).encode(), start)) is None:
                return None
            winner: Reply = json.loads(data)
            if winner["type"] != "step" or (task := started.get(winner["name"])) is None:
                return winner
            await self._branches.until(task.done)
            if self.error:
                raise Suspended
            return winner | {"value": task.result()}
        finally:
            race.ended.set_result(None)
            if losers := {step: task for step, task in started.items() if not task.done()}:
                for task in losers.values():
                    task.cancel()
                self._wake(losers)
                await self._branches.until(lambda: all(task.done() for task in losers.values()))

    async def drained(self) -> None:
        await self._branches.drained()

    async def run(self, handler: Awaitable[object], may_give_up: bool) -> None:
        """Returns when the handler and all steps have ended, or the job waits."""
        try:
            await self._run_handler(handler)
            await self._await_forks()
        finally:
            self._due.close()
            self._session.on_conflict = None
        # Once it waits, nothing that the handler does counts.
        if self.error and not self._session.is_waiting:
            await self._report(self.error, may_give_up)

    async def _run_handler(self, handler: Awaitable[object]) -> None:
        session = self._session
        self._forks.main = asyncio.current_task()
        try:
            await handler
            session.holds_changes = True
        except BaseException as raised:
            if isinstance(raised, asyncio.CancelledError) and session.cancelled.is_set():
                raise
            # Any other cancellation has come from the job's own code, so the attempt counts.
            self.error = self.error or (raised if isinstance(raised, Exception | KeyboardInterrupt) else as_exception("the job", raised))
            self._branches.notify()
            # No running step may commit what the handler has left.
            async with self._branches.turn():
                if session.tries and session.is_used_without_context and session.has_changes():
                    session.failure = FunkError(500, "the job has failed while a step shared its changes")

    async def _await_forks(self) -> None:
        """Lets the steps end that the job has not awaited. Their errors become the job's."""
        forks, returned_at = self._forks, time.monotonic()
        if self._session.holds_changes:
            await forks.let_start(BRANCH_TIME)
        while True:
            await self.drained()
            if self.error or self._session.is_waiting:
                return
            if forks.have_ended:
                break
            if time.monotonic() > max(returned_at, self._branches.active_at) + FORK_TIME:
                self.error = RuntimeError("the job has returned, but a task or thread that has run its steps does not end; await or cancel it")
                return
            await pause(_forks.POLL_INTERVAL)
        self.error = forks.take_error()

    async def _report(self, error: BaseException, may_give_up: bool) -> None:
        """Tells the proxy which errors of steps have ended the attempt. Raises the error unless the job gives up."""
        session = self._session
        reason = reason_to_give_up(error) if may_give_up else None
        unhandled: list[str] = []
        for name, own in self._raised.copy().items():
            # If the error has cancelled a step before the job got that step's own error, both run again.
            if any(own is cause for cause in causes(error)) or (unhandled and isinstance(own, asyncio.CancelledError)):
                unhandled.append(name)
        reports = [operation("DELETE", f"/steps/{name}/error") for name in unhandled if reason or not session.cancelled.is_set()]
        if reason:
            reports.append(operation("POST", "/fail" + "?keep=true" * isinstance(error, Unstorable), reason.encode(errors="replace")))
        # Giving up is a deliberate end, so what the job has done before it takes effect.
        if reason and not (isinstance(error, Unstorable) or session.holds_changes or session.failure) and session.has_changes():
            await session.arun(session.end("commit"))
        if reports:
            await session.arun(session.end("rollback"))
        for report in reports:
            await session.arun(session.commit_with(report))
        if not reason:
            raise error
