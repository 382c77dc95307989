"""Converts between models and stored JSON, and keeps the fields that a model does not know."""

import functools
from collections import deque
from typing import Any

from pydantic import Secret, SecretBytes, SecretStr, TypeAdapter, ValidationError

from . import _read_back
from ._json import has_rounded, long_numbers
from ._unknown import Stored, stored_objects, with_unknown
from ._wire import FunkError

# What Pydantic writes in place of a secret.
MASK = "**********"


@functools.lru_cache(maxsize=1024)
def _adapter(model: Any) -> TypeAdapter[Any]:
    return TypeAdapter(model)


@functools.lru_cache(maxsize=1024)
def _uninitialised(model: Any) -> frozenset[str]:
    return _read_back.uninitialised(_adapter(model).core_schema)


def dump(model: Any, value: Any) -> bytes:
    return bytes(memoryview(value)) if model is bytes else _adapter(model).dump_json(value, round_trip=True, warnings=False)


def _validate(model: Any, data: bytes, **options: Any) -> Any:
    value = _adapter(model).validate_json(data, by_name=True, **options)
    if (numbers := long_numbers(data)) and has_rounded(numbers, dump(model, value)):
        raise FunkError(500, "the data has a number that its model would round; declare an `int`, or store a `Decimal` as a string")
    return value


def validate(model: Any, value: object) -> Any:
    """Converts a value that the model accepts, such as a `dict` for a dataclass."""
    return _adapter(model).validate_python(value, by_name=True)


def load(model: Any, data: bytes) -> Any:
    """Ignores unknown fields. It is for data that need not come from this model, such as a signal."""
    return data if model is bytes else _validate(model, data)


def read_whole(model: Any, data: bytes) -> tuple[Any, list[Stored]]:
    """The value, and all its objects if any has an unknown field. Fails if a field looks renamed."""
    if model is bytes:
        return data, []
    try:
        return _validate(model, data, extra="forbid"), []
    except ValidationError as error:
        # Only Pydantic knows which names an alias or a validator has consumed.
        rejected = {name for detail in error.errors() for name in detail["loc"][-1:]}
    value = load(model, data)
    stored = stored_objects(value, data, dump(model, value), rejected)
    return value, stored if any(each.unknown for each in stored) else []


def read(model: Any, data: bytes) -> Any:
    """For data that some release has written from this model."""
    return read_whole(model, data)[0]


def shape(model: Any) -> Any:
    """Equal for two models that accept the same JSON."""
    return {name: part for name, part in _adapter(model).json_schema().items() if name not in ("title", "description")}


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
        self._by_identity: dict[int, Stored] = {}
        self._by_row: dict[str, list[Stored]] = {}

    def decode(self, model: Any, data: bytes, row: str) -> Any:
        value, stored = read_whole(model, data)
        if stored:
            self._by_row[row] = stored
            self._by_identity |= {id(each.value): each for each in stored}
        return value

    def encode(self, model: Any, value: Any, row: str | None = None, *, is_strict: bool = False) -> bytes:
        data = dump(model, value)
        # Assignments are not validated, and a value that cannot be read would fail every later request.
        read_back = data if model is bytes else _adapter(model).validate_json(data, by_name=True)
        if MASK.encode() in data and _is_masked(_adapter(model).dump_python(read_back)):
            raise TypeError("a secret would be stored as asterisks; use `str`, or give its field a serializer")
        if model is not bytes:
            _read_back.check(value, read_back, is_strict, _uninitialised(model))
        if model is bytes or row is None or not self._by_identity:
            return data
        return with_unknown(value, data, self._by_row.get(row, []), self._by_identity)

    def forget(self, row: str) -> None:
        """What replaces a deleted row inherits nothing from it."""
        self._by_row.pop(row, None)

    def forget_below(self, prefix: str) -> None:
        self._by_row = {row: stored for row, stored in self._by_row.items() if not row.startswith(prefix)}
