"""A lock for the branches of a job, which may be thousands of tasks or threads."""

import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable
from concurrent.futures import Future

from ._wire import Pause, Steps


class Mutex:
    """A release wakes only the oldest waiter. Unless the lock is fair, a running branch can take it before that waiter."""

    def __init__(self, *, is_fair: bool) -> None:
        self.holder: object = None
        self._is_fair = is_fair
        self._lock = threading.RLock()
        self._waiters: OrderedDict[object, Future[None]] = OrderedDict()

    @property
    def is_unused(self) -> bool:
        return self.holder is None and not self._waiters

    def acquire(self, owner: object, unless: Callable[[], bool] = bool) -> Steps[None]:
        """Returns without the lock once `unless` is true. Call `wake` when that changes."""
        while True:
            with self._lock:
                if unless():
                    return
                if self.holder is None and (not self._is_fair or next(iter(self._waiters), owner) is owner):
                    self.holder = owner
                    self._waiters.pop(owner, None)
                    return
                released: Future[None] = Future()
                self._waiters[owner] = released
            yield Pause(60, released)

    def wake(self, owners: Iterable[object]) -> None:
        with self._lock:
            for owner in owners:
                if (waiter := self._waiters.get(owner)) and not waiter.done():
                    waiter.set_result(None)

    def release(self, owner: object) -> None:
        """Must also follow an `acquire` that was cancelled."""
        with self._lock:
            self._waiters.pop(owner, None)
            if self.holder is owner:
                self.holder = None
            if self.holder is None and (oldest := next(iter(self._waiters.values()), None)) and not oldest.done():
                oldest.set_result(None)
