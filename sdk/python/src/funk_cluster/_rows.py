"""The rows that a transaction has read or put. A change of one that is not put back fails the commit."""

from dataclasses import dataclass
from typing import Any

from ._codec import dump
from ._wire import FunkError

# How many rows of ended transactions are still watched.
MAX_STALE_ROWS = 4
IMMUTABLE = (str, bytes, int, float, type(None))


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
        # By path: the object that this transaction has put last. By the id of such an object: its path.
        self._written: dict[str, Watched] = {}
        self._paths: dict[int, str] = {}
        # The paths of those that are stored in their map's current version, which `revert` must not lower.
        self.current: set[str] = set()

    def watch(self, path: str, map: str, model: Any, value: Any) -> None:
        if not isinstance(value, IMMUTABLE):
            self._watched.setdefault(path, []).append(Watched(map, model, value, dump(model, value)))

    def watch_written(self, path: str, map: str, model: Any, value: Any) -> None:
        if not isinstance(value, IMMUTABLE):
            self._written[path], self._paths[id(value)] = Watched(map, model, value, dump(model, value)), path

    def note_put(self, path: str, value: Any) -> None:
        """The program has chosen what the row is. Only later changes of its objects are lost."""
        self._written.pop(path, None)
        # One object may fill several rows in turn.
        earlier = self._paths.pop(id(value), "")
        if (written := self._written.get(earlier)) and written.value is value:
            self._written.pop(earlier, None)
        for row in self._watched.get(path, ()):
            row.clean = dump(row.model, row.value)

    def forget(self, path: str) -> None:
        self._watched.pop(path, None)
        self._written.pop(path, None)

    def forget_below(self, prefix: str) -> None:
        self._watched = {path: rows for path, rows in self._watched.items() if not path.startswith(prefix)}
        self._written = {path: row for path, row in self._written.items() if not path.startswith(prefix)}

    def end(self) -> None:
        """Precedes a commit."""
        watched = [*self._watched.items()]
        for row in [*self._written.values(), *(row for _, rows in watched for row in rows)]:
            if dump(row.model, row.value) != row.clean:
                raise FunkError(500, f"a row of {row.map} was changed in place, which does not store it; put() it, or change a copy")
        self._watched, self.current = {path: rows[-1:] for path, rows in watched[-MAX_STALE_ROWS:]}, set()
        self._written, self._paths = {}, {}
