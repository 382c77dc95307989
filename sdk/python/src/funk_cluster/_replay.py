"""The outcomes of a job's earlier attempts, which spare it a request for each stored step and wait."""

import base64
from collections import Counter
from typing import Any, NamedTuple

from ._wire import FunkError


class Outcome(NamedTuple):
    data: bytes
    turn: int | None
    has_timed_out: bool


class Replay:
    def __init__(self) -> None:
        self.has_pages = False
        self._rows: dict[str, bytes] = {}
        self._turns: dict[str, int] = {}
        # The proxy does not learn what is replayed, so it can neither reject a second use of a name, nor count the events.
        self._used: set[str] = set()
        self._races: set[str] = set()
        self._has_stopped = False
        self.event_counts: Counter[str] = Counter()

    def add(self, page: Any) -> None:
        self.has_pages = True
        self._rows |= {item: text.encode() for item, text in page["text"]}
        self._rows |= {item: base64.b64decode(text) for item, text in page["base64"]}
        self._turns |= page.get("turns", {})

    def stop(self) -> None:
        """Leaves all further outcomes to the proxy."""
        self._rows.clear()
        self._has_stopped = True

    def is_new(self, step: str) -> bool:
        """Whether this name is known to have no result, and to be unused."""
        return not (self._has_stopped or step in self._used or step in self._races or f"step/{step}" in self._rows)

    def take_result(self, step: str) -> Outcome | None:
        if step in self._used or not (outcome := self._take(f"step/{step}")):
            return None
        self._used.add(step)
        return outcome

    def take_wait(self, resource: str, name: str) -> Outcome | None:
        if resource == "races":
            return None
        source, wait = ("event", f"{name} {self.event_counts[name]}") if resource == "events" else ("signal", name)
        return (resource != "sleeps" and self._take(f"{source}/{wait}")) or self._take(f"wait/{wait}")

    def _take(self, item: str) -> Outcome | None:
        if (data := self._rows.pop(item, None)) is None:
            return None
        return Outcome(data, self._turns.pop(item, None), has_timed_out=item.startswith("wait/"))

    def check_unused(self, resource: str, name: str) -> None:
        if resource != "events" and name in self._used:
            raise FunkError(500, f'the job uses the name "{name}" twice; give each step, wait and sleep its own, with the number of its round in a loop')

    def note_ended(self, resource: str, name: str) -> None:
        if resource == "events":
            self.event_counts[name] += 1
        # A race that a step has failed may run again.
        elif resource == "races":
            self._races.add(name)
        else:
            self._used.add(name)
