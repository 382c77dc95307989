"""Runs the transactions that this process begins for one entity in that order. They would otherwise race for the lock."""

import os
import threading
import time
from collections import deque
from collections.abc import Hashable, Mapping
from concurrent.futures import Future

from ._wire import Pause, Steps

# In seconds. By then the default --lock-timeout has ended a transaction, so one that hangs blocks no more than its lock would.
MAX_TURN = 30.0

# Reentrant, because the garbage collector may end a turn.
_lock = threading.RLock()
_queues: dict[Hashable, deque["Turn"]] = {}
os.register_at_fork(after_in_child=_queues.clear)


class Turn:
    def __init__(self, entity: Hashable, parameters: str) -> None:
        # The query that begins its transaction, and the headers of the response if its predecessor has sent that.
        self.parameters = parameters
        self.unused: Mapping[str, str] | None = None
        self._entity = entity
        self._begun: Future[float] = Future()

    def take(self) -> Steps[Mapping[str, str] | None]:
        """Waits for the turn. Returns the headers of its transaction if that has begun already."""
        with _lock:
            queue = _queues.setdefault(self._entity, deque())
            queue.append(self)
            if len(queue) == 1:
                self._begun.set_result(time.monotonic())
        while True:
            with _lock:
                if self._begun.done():
                    begun, self.unused = self.unused, None
                    return begun
                first = queue[0]
            if (left := first._begun.result() + MAX_TURN - time.monotonic()) > 0:
                yield Pause(left, self._begun)
            else:
                first.end()

    def backlog(self) -> int:
        return len(_queues.get(self._entity, ()))

    def successor(self) -> "Turn | None":
        with _lock:
            queue = _queues.get(self._entity, deque())
            return queue[1] if len(queue) > 1 and queue[0] is self else None

    def offer(self, begun: Mapping[str, str]) -> bool:
        """Gives this turn its transaction. Returns False if it no longer waits."""
        with _lock:
            if self._begun.done() or self not in _queues.get(self._entity, ()):
                return False
            self.unused = begun
            return True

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
