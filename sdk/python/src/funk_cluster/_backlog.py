"""Merges a backlog of transactions that only write rows and entries into one, so that each does not take a round trip (rule E31).

They have read nothing, so running their writes in order has the same result. Any other transaction of the entity waits for the merged one.
"""

import json
import os
import threading
from collections.abc import Hashable
from concurrent.futures import Future
from contextlib import suppress

from . import _wire
from ._tasks import spawn
from ._wire import FunkError, Pause, Steps, operation, post

# How many transactions must be queued for one entity before any are merged.
MIN_BACKLOG = 32
# Far below the limits of a batch and a commit.
MAX_OPERATIONS = 1024
MAX_BYTES = 256 << 10
# In seconds: how long the first member waits for others.
MAX_DELAY = 0.05
# These prove that nothing was stored, and may be the fault of one member.
NOT_STORED = (400, 413, 507)

_lock = threading.RLock()
# By entity, until their outcome is known.
groups: dict[Hashable, "Group"] = {}
os.register_at_fork(after_in_child=groups.clear)


def can_merge(changes: list[str]) -> bool:
    return _fit(len(changes), sum(map(len, changes))) and all(json.loads(change)["path"].startswith(("/maps/", "/logs/")) for change in changes)


def _fit(operations: int, size: int) -> bool:
    return 0 < operations <= MAX_OPERATIONS and size <= MAX_BYTES


def outcome_of(future: Future[FunkError | None]) -> Steps[FunkError | None]:
    while not future.done():
        yield Pause(60, future)
    return future.result()


class Group:
    """`url` is an unused state URL. `parameters` begin another transaction of its entity in the same epoch."""

    def __init__(self, entity: Hashable, url: str, parameters: str, epoch: int, cursor: str) -> None:
        self.epoch = epoch
        self.cursor = cursor
        self._entity = entity
        self._url = url
        self._parameters = parameters
        self._members: list[tuple[list[str], Future[FunkError | None]]] = []
        self._operations = self._size = 0
        self._closed: Future[None] = Future()
        self._ended: Future[FunkError | None] = Future()

    def join(self, changes: list[str]) -> Future[FunkError | None] | None:
        """The outcome of these changes, or None if the group takes no more."""
        outcome: Future[FunkError | None] = Future()
        with _lock:
            self._operations += len(changes)
            self._size += sum(map(len, changes))
            if self._closed.done() or not _fit(self._operations, self._size):
                return None
            self._members.append((changes, outcome))
            if len(self._members) == 1:
                groups[self._entity] = self
                # In a task of its own, because any member may be cancelled.
                spawn(_wire.arun(self._run())).add_done_callback(self._end)
        return outcome

    def finish(self) -> Steps[None]:
        """Sends it at once, and waits for its end."""
        self._close()
        yield from outcome_of(self._ended)

    def _close(self) -> None:
        with _lock:
            if not self._closed.done():
                self._closed.set_result(None)

    def _run(self) -> Steps[None]:
        yield Pause(MAX_DELAY, self._closed)
        self._close()
        error = yield from self._commit(self._url, [change for changes, _ in self._members for change in changes])
        for changes, outcome in self._members:
            outcome.set_result((yield from self._commit("", changes)) if error and error.status in NOT_STORED else error)

    def _commit(self, url: str, changes: list[str]) -> Steps[FunkError | None]:
        try:
            url = url or (yield from post(_wire.secret_url() + self._parameters)).headers["location"]
            yield from post(f"{url}/batch", f"[{','.join([*changes, operation('POST', '/commit')])}]")
        except FunkError as error:
            with suppress(FunkError):
                if url:
                    yield from post(f"{url}/rollback")
            return error
        return None

    def _end(self, _: object) -> None:
        self._close()
        for _, outcome in self._members:
            if not outcome.done():
                outcome.set_result(FunkError(502, "the commit was interrupted, and may have succeeded"))
        if groups.get(self._entity) is self:
            del groups[self._entity]
        self._ended.set_result(None)
