"""Runs the transactions that this process begins for one entity in that order. They would otherwise race for the lock."""

import os
import threading
import time
from collections import deque
from collections.abc import Hashable
from concurrent.futures import Future

from ._wire import Pause, Steps

# In seconds. By then the default --lock-timeout has ended a transaction, so one that hangs blocks no more than its lock would.
MAX_TURN = 30.0

# Reentrant, because the garbage collector may end a turn.
_lock = threading.RLock()
_queues: dict[Hashable, deque["Turn"]] = {}
os.register_at_fork(after_in_child=_queues.clear)


class Turn:
    def __init__(self, entity: Hashable) -> None:
        self._entity = entity
        self._begun: Future[float] = Future()

    def take(self) -> Steps[None]:
        with _lock:
            queue = _queues.setdefault(self._entity, deque())
            queue.append(self)
            if len(queue) == 1:
                self._begun.set_result(time.monotonic())
        while True:
            with _lock:
                if self._begun.done():
                    return
                first = queue[0]
            if (left := first._begun.result() + MAX_TURN - time.monotonic()) > 0:
                yield Pause(left, self._begun)
            else:
                first.end()

    def end(self) -> None:
        """Also gives up a turn that has not begun."""
        with _lock:
            if self not in (queue := _queues.get(self._entity, deque())):
                return
            queue.remove(self)
            if not queue:
                del _queues[self._entity]
            elif not queue[0]._begun.done():
                queue[0]._begun.set_result(time.monotonic())
