"""The tasks and threads in which a job, or an action, runs steps. It ends only after them, and fails with the errors that nobody has taken."""

import asyncio
import inspect
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

from . import _wire
from ._branches import pause

# A task needs one turn of the event loop to start, and one more for each level of tasks that it awaits.
STARTING_TURNS = 5
# In seconds: how often the end of a job or a try looks at them.
POLL_INTERVAL = 0.01
# In seconds: how long the code that submits work to a pool may take to wait for it. `as_completed` does not order what has ended before.
SUBMITTING_TIME = 0.05


class PoolWork:
    """What a job has submitted to a `ThreadPoolExecutor`. Its future does not note who has taken its exception, so this does."""

    def __init__(self) -> None:
        self.has_steps = self.is_observed = self.may_know_errors = False
        self._future: Future[Any] | None = None
        self._submitted_at = 0.0

    @property
    def has_reported(self) -> bool:
        """Whether it has ended, and its submitter has had the time to see that."""
        return self.is_observed or bool(self._future and self._future.done() and time.monotonic() > self._submitted_at + SUBMITTING_TIME)

    def run(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        token = _pool_work.set(self)
        try:
            return function(*arguments, **keywords)
        finally:
            _pool_work.reset(token)

    def watch(self, future: Future[Any]) -> None:
        def observing(method: Callable[..., Any]) -> Callable[..., Any]:
            def take(*arguments: Any, **keywords: Any) -> Any:
                try:
                    return method(*arguments, **keywords)
                finally:
                    self.is_observed |= future.done()
                    if taker := _pool_work.get():
                        taker.may_know_errors = True

            return take

        self._submitted_at, self._future = time.monotonic(), future
        vars(future).update(result=observing(future.result), exception=observing(future.exception))


_pool_work: ContextVar[PoolWork | None] = ContextVar("funk_pool_work", default=None)

Branch = asyncio.Task[Any] | PoolWork | threading.Thread


def running_branch() -> Branch:
    return (asyncio.current_task() if _wire.is_in_event_loop() else _pool_work.get()) or threading.current_thread()


def _awaiters(future: asyncio.Future[Any]) -> Iterator[asyncio.Future[Any]]:
    """The futures that get this one's exception: the task that awaits it, its group's task, or the future of `gather` or `shield`.

    asyncio has no public way to find them before Python 3.14.
    """
    for callback, _ in getattr(future, "_callbacks", None) or ():
        owner = getattr(callback, "__self__", None)
        found = [owner, getattr(owner, "_parent_task", None)]
        for cell in getattr(callback, "__closure__", None) or ():
            with suppress(ValueError):
                found.append(cell.cell_contents)
        yield from (one for one in found if isinstance(one, asyncio.Future))


def _has_untaken_error(future: object) -> bool:
    """asyncio sets this flag to log "exception was never retrieved"."""
    return getattr(future, "_log_traceback", False)


class Forks:
    def __init__(self) -> None:
        # The task that runs the job's function, or the action.
        self.main: asyncio.Task[Any] | None = None
        self._lock = threading.Lock()
        # A dictionary keeps their order.
        self._futures: dict[asyncio.Future[Any], None] = {}
        self._submitted: dict[Future[Any], PoolWork] = {}
        self._calls: list[tuple[str, Coroutine[Any, Any, Any]]] = []
        # The turn of each error of a step, with the branch that has got it.
        self._failed: list[tuple[int, Branch]] = []
        # The tasks among those branches, and the futures that have awaited one of them at the time of its error.
        self._informed: set[asyncio.Future[Any]] = set()

    def note_caller(self) -> None:
        """The running task or thread uses a step or a wait."""
        if work := _pool_work.get():
            work.has_steps = True
        task = asyncio.current_task() if _wire.is_in_event_loop() else None
        if task and self.main and task is not self.main and task.get_loop() is self.main.get_loop():
            self._futures[task] = None
            self._note_awaiters(task)

    def _note_awaiters(self, future: asyncio.Future[Any]) -> None:
        for awaiter in _awaiters(future):
            if awaiter is not self.main and awaiter not in self._futures:
                self._futures[awaiter] = None
                self._note_awaiters(awaiter)

    def note_error(self, turn: int) -> None:
        """The running branch gets the error of a step."""
        self._failed.append((turn, branch := running_branch()))
        if isinstance(branch, PoolWork):
            branch.may_know_errors = True
        found: list[asyncio.Future[Any]] = [branch] if isinstance(branch, asyncio.Task) else []
        for future in found:
            found += [awaiter for awaiter in _awaiters(future) if awaiter not in found]
        self._informed.update(found)

    def seen(self) -> int:
        """The turn after that of the last error that the running code may know. Its next step counts as acting on those errors (rule W6)."""
        if not self._failed or self._is_sibling(running_branch()):
            return 0
        return next((turn + 1 for turn, branch in reversed(self._failed) if not _has_untaken_error(branch)), 0)

    def _is_sibling(self, branch: Branch) -> bool:
        """Whether it only runs beside the branches that have got errors."""
        if not isinstance(branch, asyncio.Task):
            return isinstance(branch, PoolWork) and not branch.may_know_errors
        # A sibling meets the failed task in the future of `gather` or `wait`. Any other task meets it in a task, or not at all.
        future: asyncio.Future[Any] | None = branch
        visited = set()
        while future is not None and future not in self._informed and future not in visited:
            visited.add(future)
            future = next(_awaiters(future), None)
        return future in self._informed and not isinstance(future, asyncio.Task)

    def new_work(self) -> PoolWork:
        work = PoolWork()
        work.may_know_errors = self.seen() > 0
        return work

    def note_submitted(self, future: Future[Any], work: PoolWork) -> None:
        work.watch(future)
        with self._lock:
            self._submitted[future] = work

    def note_call(self, name: str, call: Coroutine[Any, Any, Any]) -> None:
        """A step or a wait that begins only if the job awaits it."""
        self._calls.append((name, call))

    def _work(self) -> list[tuple[Future[Any], PoolWork]]:
        with self._lock:
            return [*self._submitted.items()]

    @property
    def is_used(self) -> bool:
        return bool(self._futures or self._submitted or self._calls)

    async def let_start(self, seconds: float) -> None:
        """Lets the tasks and threads that have just been started reach their first steps. A thread gets so many seconds."""
        for _ in range(STARTING_TURNS * _wire.is_in_event_loop()):
            await asyncio.sleep(0)
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not all(future.done() or work.has_steps for future, work in self._work()):
            await pause(POLL_INTERVAL)

    @property
    def have_ended(self) -> bool:
        tasks = [future for future in self._futures if isinstance(future, asyncio.Task)]
        return all(task.done() for task in tasks) and all(future.done() for future, work in self._work() if work.has_steps)

    def take_error(self) -> BaseException | None:
        """What has failed without anyone noticing. Several errors form a group."""
        found = [future.exception() for future in self._futures if future.done() and _has_untaken_error(future)]
        found += [future.exception() for future, work in self._work() if work.has_steps and not work.is_observed]
        for name, call in self._calls:
            if inspect.getcoroutinestate(call) == inspect.CORO_CREATED:
                call.close()
                found.append(RuntimeError(f"the job has not awaited {name!r}; put `await` before that call"))
        errors = [*{id(error): error for error in found if error is not None and not isinstance(error, asyncio.CancelledError)}.values()]
        if len(errors) > 1:
            return BaseExceptionGroup("errors that nothing has awaited", errors)
        return errors[0] if errors else None
