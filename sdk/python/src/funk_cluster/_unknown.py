"""The stored fields that a model does not know. They are written back, unless they look like a rename (rules J3 and J4)."""

import json
from collections import defaultdict, deque
from dataclasses import dataclass
from typing import Any

from pydantic import BaseModel

from ._json import parse, serialize
from ._objects import Object, Path, objects
from ._wire import FunkError


@dataclass(frozen=True, eq=False)
class Stored:
    """An object as it was read."""

    value: Any
    path: Path
    # The JSON of the fields that the model knows, and the other fields.
    known: dict[str, Any]
    unknown: dict[str, Any]


def _missing(found: Object, known: dict[str, Any], unknown: dict[str, Any]) -> list[str]:
    """The fields that the model writes, and that have their default because the JSON lacks them."""
    if isinstance(value := found.value, BaseModel):
        fields = type(value).model_fields.items()
        return [name for name, field in fields if name not in value.model_fields_set and known.keys() & {name, field.serialization_alias}]
    # A dataclass does not say which fields were given. Each name that it has read without having it is the alias of one.
    missing = [name for name in known if name not in found.data and getattr(getattr(value, "__dataclass_fields__", {}).get(name), "init", True)]
    return missing if len(missing) > len(found.other_names) - len(unknown) else []


def stored_objects(value: Any, data: bytes, dumped: bytes, rejected: set[Any]) -> list[Stored]:
    """`rejected` has the names that Pydantic has not read. Fails if an object has one of them, and lacks a field of its own."""
    dumps = {id(found.value): found.data for found in objects(value, json.loads(dumped), is_dump=True)}
    stored = []
    for found in objects(value, parse(data), is_dump=False):
        known, unknown = dumps.get(id(found.value), {}), {name: found.data[name] for name in sorted(found.other_names & rejected)}
        if unknown and (missing := _missing(found, known, unknown)):
            problem = f"the data of a {type(found.value).__name__} lacks `{missing[0]}` and has the unknown field `{min(unknown)}`, which looks like a rename"
            raise FunkError(500, f"{problem}; keep the stored name, or raise `version` and let `migrate` convert or remove the old field")
        stored.append(Stored(found.value, found.path, known, unknown))
    return stored


def _losing(lost: Stored) -> FunkError:
    place = "value" + "".join("[*]" if name is None else f".{name}" for name in lost.path)
    advice = "change that element in place, or raise `version` and let `migrate` remove a field that no release uses"
    return FunkError(500, f"this write could lose the unknown field `{min(lost.unknown)}` of {place}; {advice}")


def _copies(new: list[Object], gone: list[Stored]) -> list[tuple[Object, Stored]]:
    """Pairs the new elements of lists with equal ones that are gone. Fails if that leaves in doubt where an unknown field belongs."""
    by_content: defaultdict[tuple[Path, bytes], deque[Stored]] = defaultdict(deque)
    for stored in gone:
        by_content[stored.path, serialize(stored.known)].append(stored)
    copies, changed_paths, copied = [], set(), {}
    for found in new:
        if equal := by_content.get(content := (found.path, serialize(found.data))):
            copied[content] = source = equal.popleft()
            copies.append((found, source))
        else:
            changed_paths.add((found.path, type(found.value)))
    for content, left in by_content.items():
        for stored in left:
            if stored.unknown and (stored.value is None or (stored.path, type(stored.value)) in changed_paths):
                raise _losing(stored)
            if (twin := copied.get(content)) and twin.unknown != stored.unknown:
                raise _losing(stored if stored.unknown else twin)
    return copies


def with_unknown(value: Any, dumped: bytes, replaced: list[Stored], by_identity: dict[int, Stored]) -> bytes:
    """Adds the unknown fields of each object, or else those of the object in `replaced` whose place it has taken."""
    merged = json.loads(dumped)
    present = [*objects(value, merged, is_dump=True)]
    at_path = {(stored.path, type(stored.value)): stored for stored in replaced if None not in stored.path}
    sources = [(found, by_identity.get(id(found.value)) or at_path.get((found.path, type(found.value)))) for found in present]
    kept = {id(found.value) for found in present}
    gone = [stored for stored in replaced if None in stored.path and id(stored.value) not in kept]
    copies = _copies([found for found, source in sources if not source and None in found.path], gone)
    for found, source in [*sources, *copies]:
        if source:
            found.data.update(source.unknown | found.data)
    return serialize(merged)
