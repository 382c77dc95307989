"""Tracks the branches of an attempt, which are tasks or threads. Only the language can see that all of them are blocked (rule W8).

The logic is written once, as coroutines. For a `def` handler they block instead of suspending, so `complete` can run them in any thread.
"""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from typing import Any

from . import _wire
from ._mutex import Mutex
from ._wire import Pause, Steps, T

# In seconds: how long a branch may take from one step to the next.
SETTLING_TIME = 0.002
# A result needs several turns of the event loop to pass through nested tasks.
SETTLING_TURNS = 20

# The turn that the running code holds.
_turn: ContextVar[object] = ContextVar("funk_turn", default=None)
# In the action of a step: one item for each operation that the action awaits.
nested_operations: ContextVar[list[None] | None] = ContextVar("funk_nested", default=None)


def complete(work: Coroutine[Any, Any, T]) -> T:
    try:
        work.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("only tasks suspend")


async def beside(steps: Steps[T]) -> T:
    """Runs what is no part of a transaction."""
    return await _wire.arun(steps) if _wire.is_in_event_loop() else _wire.run(steps)


async def pause(seconds: float, until: Future[Any] | None = None) -> None:
    def steps() -> Steps[None]:
        yield Pause(seconds, until)

    await beside(steps())


async def pass_loop_turns() -> None:
    for _ in range(SETTLING_TURNS * _wire.is_in_event_loop()):
        await asyncio.sleep(0)


async def settle() -> None:
    """Lets the other branches reach their next operation."""
    await pass_loop_turns()
    await pause(SETTLING_TIME)


def retrieve(task: Any) -> None:
    """Keeps asyncio from logging the exception of a task that nobody awaits any more."""
    if not task.cancelled():
        task.exception()


async def shielded(work: Coroutine[Any, Any, None]) -> None:
    if not _wire.is_in_event_loop():
        return await work
    task = asyncio.create_task(work)
    task.add_done_callback(retrieve)
    await asyncio.shield(task)


class Branches:
    def __init__(self) -> None:
        # When an operation has last begun or ended.
        self.active_at = time.monotonic()
        self._lock = threading.RLock()
        # Completed by `notify`. It exists only while a branch may wait for that.
        self._changed: Future[None] | None = None
        # The steps and waits that have begun and not ended, and how many of them are pending.
        self._open = self._pending = 0
        # Not fair, so that a step whose action awaits nothing overlaps no other.
        self._turn = Mutex(is_fair=False)

    @property
    def are_all_pending(self) -> bool:
        return self._pending >= self._open

    @property
    def is_alone(self) -> bool:
        """Whether the caller's operation is the only open one."""
        return self._open == 1

    @property
    def is_turn_free(self) -> bool:
        return self._turn.holder is None

    @property
    def is_turn_wanted(self) -> bool:
        return not self._turn.is_unused

    @property
    def has_turn(self) -> bool:
        return (own := _turn.get()) is not None and own is self._turn.holder

    def notify(self, opened: int = 0, pending: int = 0) -> None:
        with self._lock:
            self._open += opened
            if opened:
                self.active_at = time.monotonic()
            self._pending += pending
            changed, self._changed = self._changed, None
        if changed:
            changed.set_result(None)

    def next_change(self) -> Future[None]:
        with self._lock:
            self._changed = self._changed or Future()
            return self._changed

    async def until(self, condition: Callable[[], bool]) -> None:
        if condition():
            return
        while (changed := self.next_change()) and not condition():
            await pause(60, changed)

    async def drained(self) -> None:
        await self.until(lambda: self._open <= 0)

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Counts a step or a wait. The first one that an action awaits takes the place of the action's step."""
        siblings = [None] if (nested := nested_operations.get()) is None else nested
        self.notify(opened=bool(siblings))
        siblings.append(None)
        try:
            yield
        finally:
            siblings.pop()
            self.notify(opened=-bool(siblings))

    @contextmanager
    def pending(self) -> Iterator[None]:
        self.notify(pending=1)
        try:
            yield
        finally:
            self.notify(pending=-1)

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Keeps other branches from ending their transactions. That would release the entity's lock in the middle of an `update_once`."""
        if self.has_turn:
            yield
            return
        token = _turn.set(own := object())
        try:
            await beside(self._turn.acquire(own))
            yield
        finally:
            _turn.reset(token)
            self._turn.release(own)
            self.notify()
