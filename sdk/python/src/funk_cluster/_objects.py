"""Walks a value beside its JSON."""

import dataclasses
from collections import deque
from collections.abc import Iterator
from typing import Any, NamedTuple

from pydantic import BaseModel, RootModel
from pydantic_core import to_json, to_jsonable_python

# The field names that lead to an object. None stands for any element of a list or a set, because elements move.
Path = tuple[str | None, ...]


class Object(NamedTuple):
    # None for an element of a set that was dropped as a duplicate.
    value: Any
    data: dict[str, Any]
    # The names that only the JSON has.
    other_names: set[str]
    path: Path


def _fields(value: Any, data: dict[str, Any]) -> dict[str, Any] | None:
    """The members of an object, by their names in `data`."""
    if isinstance(value, BaseModel):
        aliases = {name: field.alias for name, field in type(value).model_fields.items() if field.alias in data}
        return {aliases.get(name) or name: member for name, member in value}
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    if isinstance(value, dict):
        return value if all(isinstance(key, str) for key in value) else dict(zip(data, value.values()))
    return None


def _agrees(own: Any, other: Any) -> bool:
    """Whether two pieces of JSON are equal in the fields that both have."""
    if isinstance(own, dict) and isinstance(other, dict):
        return all(_agrees(member, other[name]) for name, member in own.items() if name in other)
    if isinstance(own, list) and isinstance(other, list):
        return len(own) == len(other) and all(map(_agrees, own, other))
    return bool(own == other)


def _pairs(elements: set[Any] | frozenset[Any], data: list[Any]) -> Iterator[tuple[Any, Any]]:
    """Finds the JSON of each element by its content, because the order of a set differs between processes."""
    left = [stored for stored in data if isinstance(stored, dict | list)]
    for element in elements if left else ():
        own = to_jsonable_python(element, by_alias=False, fallback=str)
        if (index := next((index for index, stored in enumerate(left) if _agrees(own, stored)), None)) is not None:
            yield element, left.pop(index)
    yield from ((None, stored) for stored in left)


def objects(value: Any, data: Any, path: Path = (), *, is_dump: bool) -> Iterator[Object]:
    """With `is_dump`, the JSON was made from this value, and so has the order of its sets."""
    if isinstance(value, RootModel):
        value = value.root
    if isinstance(data, list) and isinstance(value, list | tuple | deque | set | frozenset):
        for element, stored in _pairs(value, data) if isinstance(value, set | frozenset) and not is_dump else zip(value, data):
            yield from objects(element, stored, (*path, None), is_dump=is_dump)
    elif isinstance(data, dict) and value is None:
        yield Object(None, data, set(data), path)
    elif isinstance(data, dict) and (fields := _fields(value, data)) is not None:
        yield Object(value, data, data.keys() - fields.keys(), path)
        for name, member in fields.items():
            if member is not None:
                yield from objects(member, data.get(name), (*path, name), is_dump=is_dump)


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
