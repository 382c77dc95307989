"""Finds what would differ in the next request: parts of a value that do not read back, and defaults that are generated anew."""

import dataclasses
import math
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from itertools import chain
from typing import Any

from pydantic import BaseModel
from pydantic.fields import FieldInfo

SEQUENCES = (list, tuple, deque)
SCALARS = frozenset({str, int, float, bool, type(None)})
# Where the offsets of two zones are compared.
SHIFTS = [timedelta(weeks=weeks) for weeks in range(-52, 53, 4)]


def _is_object(value: Any) -> bool:
    return isinstance(value, BaseModel) or (dataclasses.is_dataclass(value) and not isinstance(value, type))


def _class(value: Any) -> Any:
    """`Box[int]` and `Box` are one class."""
    return getattr(value, "__pydantic_generic_metadata__", {}).get("origin") or type(value)


def _members(value: Any) -> dict[str, Any]:
    """Without the fields that the model excludes on purpose."""
    if isinstance(value, BaseModel):
        return {name: member for name, member in value if not getattr(type(value).model_fields.get(name), "exclude", False)}
    return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}


def _is_equal(written: Any, read: Any) -> bool:
    # An array has no truth value.
    with suppress(ValueError, TypeError):
        return bool(written == read)
    return type(written) is type(read)


def _has_only_identity(value: Any) -> bool:
    """No copy of such an object is equal to it."""
    return not any("__eq__" in vars(base) for base in type(value).__mro__[:-1])


def _schemas(schema: Any) -> Iterator[dict[str, Any]]:
    if isinstance(schema, dict):
        yield schema
    for part in schema.values() if isinstance(schema, dict) else schema if isinstance(schema, list | tuple) else ():
        yield from _schemas(part)


def uninitialised(core_schema: Any) -> frozenset[str]:
    """The names of the fields with `init=False`, which Pydantic does not read, unless they are excluded on purpose."""
    schemas = [*_schemas(core_schema)]
    names = {field.name for schema in schemas if schema.get("type") == "dataclass" for field in dataclasses.fields(schema["cls"]) if not field.init}
    return frozenset(names - {schema.get("name") for schema in schemas if schema.get("serialization_exclude")})


def _parts(written: Any, read: Any, path: str) -> Iterator[tuple[str, Any, Any]]:
    """Each object and `datetime` of a value, with its path and what it reads back as."""
    pairs: Iterable[tuple[Any, Any]] = ()
    if isinstance(written, SEQUENCES) and isinstance(read, SEQUENCES):
        pairs = zip(written, read)
    elif isinstance(written, datetime):
        yield path, written, read
    elif isinstance(written, Mapping) and isinstance(read, Mapping):
        pairs = chain(zip(written, read), zip(written.values(), read.values()))
    elif isinstance(written, set | frozenset) and isinstance(read, set | frozenset):
        equals = {member: member for member in read}
        pairs = ((member, equals.get(member)) for member in written)
    elif _is_object(written) and _is_object(read):
        yield path, written, read
        for name, member in _members(written).items():
            if type(member) not in SCALARS:
                yield from _parts(member, getattr(read, name, None), f"{path}.{name}")
    for member, theirs in pairs:
        if type(member) not in SCALARS:
            yield from _parts(member, theirs, f"{path}[*]")


def _loses_zone(written: datetime, read: datetime) -> bool:
    """JSON has only the offset. That is harmless if the zone keeps it for a year before and after."""
    if written.tzinfo is None or written.tzinfo.utcoffset(None) is not None:
        return False
    with suppress(OverflowError):
        return any((written + shift).utcoffset() != (read + shift).utcoffset() for shift in SHIFTS)
    return False


def _losses(written: Any, read: Any, path: str, is_strict: bool, uninitialised: frozenset[str]) -> Iterator[str]:
    """What `==` does not compare: the zone of a time, fields with `compare=False`, and attributes that are not fields."""
    if is_strict and isinstance(written, datetime) and isinstance(read, datetime) and _loses_zone(written, read):
        yield f"{path} would lose its time zone, so it is not stored; use `astimezone(UTC)`, and keep the zone in a field of the type `ZoneInfo`"
    if not (fields := getattr(written, "__dataclass_fields__", None)):
        return
    for name in uninitialised:
        if name in fields and not fields[name].init and any(_differences(getattr(written, name, None), getattr(read, name, None), path, True)):
            yield f"{path}.{name} has `init=False` and would lose its content, so it is not stored; remove that option, or use a property"
    for name in getattr(written, "__dict__", {}).keys() - getattr(read, "__dict__", {}).keys() if is_strict else ():
        # A descriptor, such as `cached_property`, computes its attribute again.
        if name not in fields and not name.startswith("_") and not hasattr(getattr(type(written), name, None), "__get__"):
            yield f"{path}.{name} is not a field and would be lost, so it is not stored; declare it with a type, or begin its name with `_`"


def _differences(written: Any, read: Any, path: str, is_strict: bool) -> Iterator[str]:
    if _is_equal(written, read):
        return
    pairs: Iterable[tuple[str, Any, Any]] = ()
    # The values themselves stay out of the message: it is logged.
    problem = f"{path} ({type(written).__name__}) would read back as {'another ' * (type(written) is type(read))}{type(read).__name__}"
    if _is_object(written) and _is_object(read):
        ours, theirs = _members(written), _members(read)
        is_harmless = not is_strict and isinstance(written, _class(read)) and ours.keys() == theirs.keys()
        if _class(written) is not _class(read) and not is_harmless:
            yield problem
        pairs = ((f"{path}.{name}", member, theirs.get(name)) for name, member in ours.items())
    elif isinstance(written, Mapping) and isinstance(read, Mapping):
        if is_strict and written.keys() != read.keys():
            yield f"the keys of {path} would read back as others"
        pairs = ((f"{path}[{key!r}]", member, read[key]) for key, member in written.items() if key in read)
    elif isinstance(written, SEQUENCES) and isinstance(read, SEQUENCES):
        if is_strict and (not isinstance(written, type(read)) or len(written) != len(read)):
            yield problem
        pairs = ((f"{path}[{index}]", *pair) for index, pair in enumerate(zip(written, read)))
    elif isinstance(written, float) and not math.isfinite(written):
        if str(written) != str(read) and (is_strict or read is None):
            yield f"{path} ({written}) would read back as {type(read).__name__}"
    elif isinstance(written, int) and isinstance(read, float):
        yield problem
    elif is_strict and not (type(written) is type(read) and _has_only_identity(written)):
        yield problem
    for below, member, read_member in pairs:
        yield from _differences(member, read_member, below, is_strict)


def check(written: Any, read: Any, is_strict: bool, uninitialised: frozenset[str]) -> None:
    """Unless it `is_strict`, conversions to JSON pass, such as a date to a string. Only the loss of a number or a class fails."""
    for path, ours, theirs in _parts(written, read, "value") if is_strict or uninitialised else ():
        for loss in _losses(ours, theirs, path, is_strict, uninitialised):
            raise ValueError(loss)
    for problem in _differences(written, read, "value", is_strict):
        raise ValueError(f"{problem}, so it is not stored; declare its type, and give the members of a union a `Literal` field")


def _factories(value: Any) -> Iterator[tuple[str, set[Any], bool]]:
    """Each field, its names in JSON, and whether its default comes from a function."""
    if isinstance(value, BaseModel):
        for name, info in type(value).model_fields.items():
            if not info.exclude:
                has_factory = info.default_factory is not None and name not in value.model_fields_set
                yield name, {name, info.alias, info.serialization_alias}, has_factory
        return
    for field in dataclasses.fields(value):
        factory = field.default.default_factory if isinstance(field.default, FieldInfo) else field.default_factory
        yield field.name, {field.name}, factory not in (None, dataclasses.MISSING)


def has_generated_default(value: Any, stored: Any) -> bool:
    """Whether a `default_factory` has made something that the JSON `stored` lacks, such as an id. An empty container does not count."""
    if isinstance(value, SEQUENCES) and isinstance(stored, list):
        return any(map(has_generated_default, value, stored))
    if isinstance(value, Mapping) and isinstance(stored, dict):
        return any(map(has_generated_default, value.values(), stored.values()))
    if not _is_object(value):
        return False
    if getattr(value, "__pydantic_root_model__", False) and stored is not None:
        return has_generated_default(value.root, stored)
    stored = stored if isinstance(stored, dict) else {}
    for name, aliases, has_factory in _factories(value):
        member, found = getattr(value, name, None), [stored[alias] for alias in aliases if alias in stored]
        is_empty = isinstance(member, (*SEQUENCES, Mapping, set, frozenset, str, bytes)) and not member
        if has_factory and not found and not is_empty and not _is_object(member):
            return True
        if has_generated_default(member, found[0] if found else None):
            return True
    return False
