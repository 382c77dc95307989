"""The outcomes of a job's earlier attempts, which spare it a request for each stored step and wait."""

import base64
from collections import Counter
from typing import Any

from ._wire import FunkError


class Replay:
    def __init__(self) -> None:
        self.has_pages = False
        self._rows: dict[str, bytes] = {}
        # The proxy does not learn what is replayed, so it can neither reject a second use of a name, nor count the events.
        self._used: set[str] = set()
        self._races: set[str] = set()
        self._has_stopped = False
        self.event_counts: Counter[str] = Counter()

    def add(self, page: Any) -> None:
        self.has_pages = True
        self._rows |= {item: text.encode() for item, text in page["text"]}
        self._rows |= {item: base64.b64decode(text) for item, text in page["base64"]}

    def stop(self) -> None:
        """Leaves all further outcomes to the proxy, as after an error that it must store when the job continues."""
        self._rows.clear()
        self._has_stopped = True

    def is_new(self, step: str) -> bool:
        """Whether this name is known to have no result, and to be unused."""
        return not (self._has_stopped or step in self._used or step in self._races or f"step/{step}" in self._rows)

    def take_result(self, step: str) -> bytes | None:
        if step in self._used or (result := self._rows.pop(f"step/{step}", None)) is None:
            return None
        self._used.add(step)
        return result

    def take_wait(self, resource: str, name: str) -> dict[str, Any] | None:
        """The reply that the proxy would give."""
        if resource == "races":
            return None
        source, wait = ("event", f"{name} {self.event_counts[name]}") if resource == "events" else ("signal", name)
        if resource != "sleeps" and (value := self._rows.pop(f"{source}/{wait}", None)) is not None:
            return {"status": 200, "base64": base64.b64encode(value)}
        return None if self._rows.pop(f"wait/{wait}", None) is None else {"status": 204}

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
