"""The pages that a handler of changes gets."""

import base64
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Generic, Literal, cast, overload

from . import _codec
from ._json import serialize
from ._schema import Migrate, Schema
from ._typing import V_co
from ._wire import T

if TYPE_CHECKING:
    from ._kind import Kind

ChangeType = Literal["value", "row", "entry", "map-cleared", "log-cleared", "log-trimmed", "deleted", "expired"]


@dataclass(frozen=True)
class Change(Generic[V_co]):
    """One committed change of an entity. `deleted` and `expired` also remove its maps and logs."""

    type: ChangeType
    """What has changed. It decides which of `collection`, `item`, `index` and `data` are set."""
    kind: "Kind[V_co]"
    """The entity's kind."""
    key: str
    """The entity's key."""
    time: datetime
    """When the change was committed. For the present state, when that was read."""
    position: str
    """The place after this change, as `funk state changes --from` takes it."""
    collection: str | None
    """The name of the map or log."""
    item: str | None
    """The key of a map's row."""
    index: int | None
    """The index of an entry, or the first that a trim has left."""
    data: bytes | None = field(repr=False)
    """What was stored. None if a value or a row was removed."""

    @property
    def value(self) -> V_co | None:
        """The entity's new value, in the kind's current version. None if it was removed, and for every other type than `value`."""
        return cast("V_co | None", self.read(self.kind.model or Any)) if self.type == "value" else None

    @overload
    def read(self, model: Callable[..., T], *, version: int = 1, migrate: Migrate | None = None) -> T | None: ...
    @overload
    def read(self, model: Any = Any, *, version: int = 1, migrate: Migrate | None = None) -> Any: ...
    def read(self, model: Any = Any, *, version: int = 1, migrate: Migrate | None = None) -> Any:
        """Decodes a row, an entry or a value. None if it was removed. `version` and `migrate` are those of the map."""
        schema = self.kind._schema if self.type == "value" else Schema(f"a row of {self.collection}", version, migrate)
        try:
            return None if self.data is None else _codec.read(model, schema.read(model, self.data))
        except Exception as error:
            error.add_note(f"in a change of {self.kind.name} {self.key!r}")
            raise


@dataclass(frozen=True)
class ChangePage(Generic[V_co]):
    """Consecutive changes, oldest first."""

    changes: Sequence[Change[V_co]]
    """The changes, oldest first."""
    is_reset: bool
    """Whether the present state follows. Empty your copy."""
    gap: Literal["trimmed", "new-timeline"] | None
    """Why the handler has missed changes before this page."""
    epoch: int
    """Grows when the handler moves to another node. An outside store can use it to reject the late writes of the former node."""


@dataclass(frozen=True)
class Reader:
    handler: Callable[..., Any]
    has_state: bool
    _running: threading.Lock = field(default_factory=threading.Lock, compare=False)

    @contextmanager
    def alone(self) -> Iterator[None]:
        """A call can outlive its request, and must not overwrite the result of a later page."""
        if not self._running.acquire(blocking=False):
            raise RuntimeError("the handler is still busy with an earlier page")
        try:
            yield
        finally:
            self._running.release()

    def run_alone(self, page: ChangePage) -> Any:
        with self.alone():
            return self.handler(page)


def _text(line: Mapping[str, Any], name: str) -> str | None:
    return bytes.fromhex(line[f"{name}_hex"]).decode(errors="surrogateescape") if f"{name}_hex" in line else line.get(name)


def _data(line: Mapping[str, Any]) -> bytes | None:
    if "base64" in line:
        return base64.b64decode(line["base64"])
    if "state" in line:
        return serialize(line["state"])
    return None if (text := line.get("text")) is None else str.encode(text)


def read_page(posted: Mapping[str, Any], kinds: "Mapping[str, Kind]") -> ChangePage:
    changes = [
        Change(
            type=line["type"],
            kind=kinds[line["kind"]],
            key=_text(line, "key") or "",
            time=datetime.fromtimestamp(line["time_ms"] / 1000, UTC),
            position=line["position"],
            collection=line.get("map", line.get("log")),
            item=_text(line, "item"),
            index=line.get("index"),
            data=_data(line),
        )
        for line in posted["changes"]
    ]
    return ChangePage(changes, posted["reset"], posted["gap"], int(posted["epoch"]))


def readers_of(kinds: "Mapping[str, Kind]") -> dict[str, tuple[Reader, list[str]]]:
    """Each handler by its name, with its kinds."""
    found: dict[str, tuple[Reader, list[str]]] = {}
    for kind in kinds.values():
        for name, reader in kind._readers.items():
            first, names = found.setdefault(name, (reader, []))
            if first != reader:
                raise ValueError(f"two different handlers of changes are called {name}")
            names.append(kind.name)
    return found
