"""Converts between models and stored JSON, and keeps the fields that a model does not know."""

import dataclasses
import functools
import json
from collections import deque
from collections.abc import Iterator
from typing import Any

from pydantic import BaseModel, RootModel, Secret, SecretBytes, SecretStr, TypeAdapter, ValidationError
from pydantic_core import to_json

from . import _read_back

# The row and the field names that lead to an object. An element of a list has none, because it may move.
Path = tuple[str, ...] | None
# What Pydantic writes in place of a secret.
MASK = "**********"


@functools.lru_cache(maxsize=1024)
def _adapter(model: Any) -> TypeAdapter[Any]:
    return TypeAdapter(model)


def dump(model: Any, value: Any) -> bytes:
    return bytes(memoryview(value)) if model is bytes else _adapter(model).dump_json(value, round_trip=True, warnings=False)


def load(model: Any, data: bytes) -> Any:
    return data if model is bytes else _adapter(model).validate_json(data, by_name=True)


def shape(model: Any) -> Any:
    """Equal for two models that accept the same JSON."""
    return {name: part for name, part in _adapter(model).json_schema().items() if name not in ("title", "description")}


def _fields(value: Any, data: dict[str, Any]) -> dict[str, Any] | None:
    """The members of an object, by their names in `data`."""
    if isinstance(value, BaseModel):
        aliases = {name: field.alias for name, field in type(value).model_fields.items() if field.alias in data}
        return {aliases.get(name) or name: member for name, member in value}
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, dict):
        return value if all(isinstance(key, str) for key in value) else dict(zip(data, value.values()))
    return None


def _objects(value: Any, data: Any, path: Path) -> Iterator[tuple[Any, dict[str, Any], set[str], Path]]:
    """Walks a value beside its JSON. Yields each object, its JSON, the names that only the JSON has, and its path."""
    if isinstance(value, RootModel):
        value = value.root
    if isinstance(data, list) and isinstance(value, list | tuple | deque):
        for element, stored in zip(value, data):
            yield from _objects(element, stored, None)
    elif isinstance(data, dict) and (fields := _fields(value, data)) is not None:
        yield value, data, data.keys() - fields.keys(), path
        for name, member in fields.items():
            yield from _objects(member, data.get(name), path and (*path, name))


def sort_sets(value: Any, data: Any) -> Any:
    """Sorts the elements of sets in the JSON of a value. Their order differs between processes."""
    if isinstance(value, RootModel):
        value = value.root
    if isinstance(data, list) and isinstance(value, list | tuple | deque | set | frozenset) and len(data) == len(value):
        elements = [*map(sort_sets, value, data)]
        return sorted(elements, key=to_json) if isinstance(value, set | frozenset) else elements
    if isinstance(data, dict) and (fields := _fields(value, data)) is not None:
        return {name: sort_sets(fields.get(name), member) for name, member in data.items()}
    return data


def _is_masked(value: Any) -> bool:
    """Whether a value that was read back has the mask in place of a secret."""
    if isinstance(value, Secret | SecretStr | SecretBytes):
        return value.get_secret_value() in (MASK, MASK.encode())
    members = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple | set | frozenset | deque) else ()
    return any(map(_is_masked, members))


class Codec:
    """Remembers unknown fields for one transaction, so that an older version of a program does not erase a newer one's."""

    def __init__(self) -> None:
        # With the object itself, which keeps its id from being reused.
        self._by_identity: dict[int, tuple[Any, dict[str, Any]]] = {}
        self._by_row: dict[str, dict[tuple[Path, type], dict[str, Any]]] = {}

    def decode(self, model: Any, data: bytes, row: str) -> Any:
        if model is bytes:
            return data
        try:
            return _adapter(model).validate_json(data, by_name=True, extra="forbid")
        except ValidationError as error:
            # Only Pydantic knows which names an alias or a validator has consumed.
            rejected = {name for detail in error.errors() for name in detail["loc"][-1:]}
        value = load(model, data)
        for found, stored, names, path in _objects(value, json.loads(data), (row,)):
            if unknown := {name: stored[name] for name in sorted(names & rejected)}:
                self._by_identity[id(found)] = found, unknown
                if path:
                    self._by_row.setdefault(row, {})[path, type(found)] = unknown
        return value

    def encode(self, model: Any, value: Any, row: str | None = None, *, is_strict: bool = False) -> bytes:
        data = dump(model, value)
        # Assignments are not validated, and a value that cannot be read would fail every later request.
        read_back = load(model, data)
        if MASK.encode() in data and _is_masked(_adapter(model).dump_python(read_back)):
            raise TypeError("a secret would be stored as asterisks; use `str`, or give its field a serializer")
        if model is not bytes:
            _read_back.check(value, read_back, is_strict)
        if model is bytes or row is None or not self._by_identity:
            return data
        merged = json.loads(data)
        for found, stored, _, path in _objects(value, merged, (row,)):
            replaced = self._by_row.get(row, {}).get((path, type(found)), {})
            _, unknown = self._by_identity.get(id(found), (found, replaced))
            stored.update(unknown | stored)
        return to_json(merged)

    def forget(self, row: str) -> None:
        """What replaces a deleted row inherits nothing from it."""
        self._by_row.pop(row, None)

    def forget_below(self, prefix: str) -> None:
        self._by_row = {row: paths for row, paths in self._by_row.items() if not row.startswith(prefix)}
