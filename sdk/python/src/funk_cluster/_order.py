"""Gives a job the outcomes of its steps and waits in the order of their turns, which the owner assigns (rule W30)."""

import asyncio
import bisect
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future

from ._branches import SETTLING_TIME, pass_loop_turns, pause
from ._forks import Branch, PoolWork, running_branch

# In seconds: how long an outcome waits for an earlier one that no branch asks for. New code may never ask.
GAP_TIME = 1
POLL_INTERVAL = 0.1
# In seconds: how long an outcome waits for the thread that got the previous one.
THREAD_TIME = 0.05


class Order:
    def __init__(self, is_asking: Callable[[], bool], has_failed: Callable[[], bool]) -> None:
        # All earlier turns have been passed or skipped.
        self._next = 0
        self._is_asking, self._has_failed = is_asking, has_failed
        self._lock = threading.RLock()
        # The turns after `_next` that nobody waits for any more.
        self._passed: set[int] = set()
        # The turns that branches wait for, in order, and what wakes each branch.
        self._waiting: list[int] = []
        self._wakers: dict[int, Future[None]] = {}
        self._gap_time: float = GAP_TIME
        # Who has got the last outcome and when, and whether that branch has called its next step or wait.
        self._receiver: Branch | None = None
        self._received_at = 0.0
        self._has_moved_on = True

    def note_call(self) -> None:
        if self._receiver is running_branch():
            self._has_moved_on = True

    def take(self, turn: int) -> bool:
        """Takes the turn if that needs no waiting, as in a job without branches."""
        with self._lock:
            if turn == self._next and not self._waiting and self._receiver in (None, running_branch()):
                self._receive(turn)
            return turn < self._next

    async def wait(self, turn: int, before: Callable[[], Awaitable[None]] | None = None) -> None:
        """`before` runs once all earlier outcomes have been acted on."""
        with self._lock:
            bisect.insort(self._waiting, turn)
        try:
            await self._await_earlier(turn)
            await self._await_receiver()
            if before:
                await before()
            self._receive(turn)
        finally:
            with self._lock:
                self._waiting.remove(turn)
                self._wakers.pop(turn, None)
                self.pass_over(turn)

    def pass_over(self, turn: int) -> None:
        with self._lock:
            if turn >= self._next:
                self._passed.add(turn)
            while self._next in self._passed:
                self._passed.remove(self._next)
                self._next += 1
            # Only the first is woken, because thousands may wait.
            if self._waiting and (waker := self._wakers.pop(self._waiting[0], None)):
                waker.set_result(None)

    def _receive(self, turn: int) -> None:
        self._receiver, self._received_at, self._has_moved_on = running_branch(), time.monotonic(), False
        self.pass_over(turn)

    async def _await_earlier(self, turn: int) -> None:
        quiet_since = time.monotonic()
        while True:
            with self._lock:
                is_first = self._waiting[0] == turn
                if self._is_asking():
                    quiet_since = time.monotonic()
                if is_first and turn > self._next and time.monotonic() > max(quiet_since, self._received_at) + self._gap_time:
                    # The code has changed, so further gaps are likely.
                    self._next, self._gap_time = turn, SETTLING_TIME
                if turn <= self._next or self._has_failed():
                    return
                woken = self._wakers[turn] = Future()
            await pause(min(POLL_INTERVAL, self._gap_time) if is_first else 60, woken)

    async def _await_receiver(self) -> None:
        """Lets the branch that got the previous outcome act on it."""
        await pass_loop_turns()
        if (thread := self._receiver) is None or isinstance(thread, asyncio.Task):
            return
        while not self._has_moved_on and time.monotonic() < self._received_at + THREAD_TIME:
            has_ended = thread.has_reported if isinstance(thread, PoolWork) else not thread.is_alive()
            await pause(SETTLING_TIME)
            if has_ended:
                return
