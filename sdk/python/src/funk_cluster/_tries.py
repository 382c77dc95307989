"""One try of a step, which has a transaction of its own (rule W13)."""

import asyncio
import concurrent.futures
import inspect
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from typing import Any

from . import _running, _wire
from ._connections import Request
from ._errors import StepTimeout, as_exception, causes
from ._forks import Forks
from ._rows import Rows
from ._session import Session, Suspended
from ._tasks import cancel_and_abandon, start_thread
from ._wire import FunkError, Steps, exchange, operation

# The status of a result that was not stored, because the try has read outdated state.
CONFLICT = 203
# The status of each request of a step that has lost its race.
LOST = 206


class Try(Session):
    """Shares the URL and the order of requests with the job's session. Its buffer, value and callbacks are its own."""

    def __init__(self, job: Session, name: str, begun: bytes) -> None:
        vars(self).update(vars(job))
        self._init_transaction()
        # The response of the job carries no changes of a try.
        self.headers = None
        self.job, self.name = job, name
        self.forks: Forks = Forks()
        # A step that runs a child gets the child's outcome on a second line.
        begun, _, self.outcome = begun.partition(b"\n")
        self.id, _, number = begun.decode().partition(" ")
        self.number = int(number or 1)
        self.has_ended = self.has_result = False

    @property
    def current(self) -> Session:
        return self.job.current

    @property
    def root(self) -> Session:
        return self.job

    @property
    def is_settled(self) -> bool:
        return super().is_settled and not (self.has_ended or self.job.is_waiting)

    def reading(self) -> AbstractContextManager[None]:
        return self.job.reading()

    def each_rows(self, update: Callable[[Rows], None]) -> None:
        update(self.rows)
        update(self.job.rows)

    def own_url(self) -> str:
        self.check_running()
        return self.job.own_url()

    def url_for_others(self) -> str:
        self.check_running()
        return self.job.url_for_others()

    def check_running(self) -> None:
        if self.has_ended:
            raise FunkError(410, f"this try of the step {self.name!r} has ended, so its code can no longer use the entity")

    async def run_action(self, action: Callable[[str], Any], timeout: float | None, lost: Future[None] | None) -> Any:
        """Raises `StepTimeout` after `timeout`. In a thread, it raises `CancelledError` once the future `lost` completes."""
        token = _running.step_try.set(self)
        task = asyncio.current_task() if _wire.is_in_event_loop() else None
        cancellations = task.cancelling() if task else 0
        try:
            if _wire.is_in_event_loop():
                return await (self._call_action(action) if timeout is None else self._run_in_task(action, timeout))
            return action(self.id) if timeout is None and lost is None else self._run_in_thread(action, timeout, lost)
        except (Exception, KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:
            is_cancelled = (task and task.cancelling() > cancellations) or (lost and lost.done()) or self._is_stopped()
            if is_cancelled or any(isinstance(cause, Suspended) for cause in causes(error)):
                raise
            # As when the action awaits a task that someone else has cancelled, or calls `sys.exit`. The try must count.
            raise self._as_exception(error) from error
        finally:
            _running.step_try.reset(token)

    async def _call_action(self, action: Callable[[str], Any]) -> Any:
        self.forks.main = asyncio.current_task()
        try:
            result = action(self.id)
            return await result if inspect.isawaitable(result) else result
        except SystemExit as error:
            # If it left a task, it would stop the event loop.
            raise self._as_exception(error) from error

    def _as_exception(self, error: BaseException) -> Exception:
        return as_exception(f"the action of the step {self.name!r}", error)

    async def _run_in_task(self, action: Callable[[str], Any], timeout: float) -> Any:
        """The task is not awaited after the timeout, because the action may ignore its cancellation."""
        self._separate_cancellation()
        task = asyncio.create_task(self._call_action(action))
        try:
            await asyncio.wait([task], timeout=timeout)
        finally:
            if not task.done():
                self._cut_off()
            cancel_and_abandon(task)
        if self.has_ended:
            raise self._timeout(timeout)
        return task.result()

    def _run_in_thread(self, action: Callable[[str], Any], timeout: float | None, lost: Future[None] | None) -> Any:
        """A thread cannot be cancelled, so the action gets one that can be left behind."""
        self._separate_cancellation()
        outcome: Future[Any] = Future()

        def run() -> None:
            try:
                outcome.set_result(action(self.id))
            except BaseException as error:
                outcome.set_exception(error)

        start_thread(run)
        concurrent.futures.wait([outcome, lost or outcome], timeout, concurrent.futures.FIRST_COMPLETED)
        has_lost = lost is not None and lost.done()
        if outcome.done() and not has_lost:
            return outcome.result()
        self._cut_off()
        raise asyncio.CancelledError if has_lost else self._timeout(timeout)

    def _separate_cancellation(self) -> None:
        self.cancelled = threading.Event()
        if self._is_stopped():
            self.cancelled.set()

    def _cut_off(self) -> None:
        self.has_ended = True
        self.cancelled.set()

    def _timeout(self, seconds: float | None) -> StepTimeout:
        return StepTimeout(f"the step {self.name!r} has timed out after {seconds:g} s")

    def finish(self, result: str, *, takes_along: bool) -> Steps[dict[str, Any]]:
        """Commits with the operation `result`. With `takes_along`, that includes the open transaction of the job's own code."""
        job, changes, callbacks = self.job, (yield from self._changes()), self._take_callbacks()
        self.has_ended = True
        if takes_along:
            yield from job._read_for_revert()
        # Changes that follow from a read must stay in the transaction that has made that read.
        committer = job if takes_along and job.is_locked and not self.is_locked else self
        if takes_along and (committer is job or not job.is_locked):
            changes += yield from job._changes()
            callbacks += job._take_callbacks()
            job.is_used_without_context = False
        reply = yield from committer._commit_changes([*changes, result])
        if reply["status"] not in (CONFLICT, LOST):
            self.has_result = True
            self._due_callbacks += callbacks
        return reply

    def report(self, error: str) -> Steps[dict[str, Any]]:
        """Sends the operation `error`, with which the proxy discards the try's changes."""
        self.job._check()
        return (yield from self._commit_changes([*self._take_cancellations(), error]))

    def drop(self) -> None:
        """Ends the try without a result. Its action may still change its value, so that is not watched."""
        self.has_ended, self._tracked = True, None
        self._discard()

    def roll_back(self) -> Steps[None]:
        if self.is_locked:
            yield from self._commit_changes([operation("POST", "/rollback")])

    def close(self) -> None:
        self.job.tries.discard(self)
        # A cancellation may have come between a commit and its callbacks.
        self.job._due_callbacks += self._due_callbacks
        self._due_callbacks = []

    def _check(self) -> None:
        self.job._check()
        self.check_running()
        super()._check()

    def _post(self, batch: str) -> Steps[Any]:
        return (yield from exchange(Request("POST", f"{self._url}/batch", batch.encode(), {"funk-step": self.id}))).json()
