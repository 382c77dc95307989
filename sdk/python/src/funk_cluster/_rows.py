"""The rows that a transaction has read. A change of one that is not put back fails the commit."""

from dataclasses import dataclass
from typing import Any

from ._codec import dump
from ._wire import FunkError

# How many rows of ended transactions are still watched.
MAX_STALE_ROWS = 4


@dataclass(eq=False)
class Watched:
    map: str
    model: Any
    value: Any
    clean: bytes


class Rows:
    def __init__(self) -> None:
        # By path, oldest first. Each read makes an object of its own.
        self._watched: dict[str, list[Watched]] = {}
        # The paths of those that are stored in their map's current version, which `revert` must not lower.
        self.current: set[str] = set()

    def watch(self, path: str, map: str, model: Any, value: Any) -> None:
        if not isinstance(value, str | bytes | int | float | None):
            self._watched.setdefault(path, []).append(Watched(map, model, value, dump(model, value)))

    def note_put(self, path: str) -> None:
        """The program has chosen what the row is. Only later changes of its objects are lost."""
        for row in self._watched.get(path, ()):
            row.clean = dump(row.model, row.value)

    def forget(self, path: str) -> None:
        self._watched.pop(path, None)

    def forget_below(self, prefix: str) -> None:
        self._watched = {path: rows for path, rows in self._watched.items() if not path.startswith(prefix)}

    def end(self) -> None:
        """Precedes a commit."""
        watched = [*self._watched.items()]
        for row in (row for _, rows in watched for row in rows):
            if dump(row.model, row.value) != row.clean:
                raise FunkError(500, f"a row of {row.map} was changed in place, which does not store it; put() it, or change a copy")
        self._watched, self.current = {path: rows[-1:] for path, rows in watched[-MAX_STALE_ROWS:]}, set()
