"""The canonical spelling of a key. The proxy compares text, so `7` and `07` would be two entities for a program that reads both as 7."""

import functools
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from decimal import MAX_PREC, Context, Decimal
from typing import Annotated, Any, TypeAlias
from unicodedata import normalize
from uuid import UUID

from pydantic import TypeAdapter
from pydantic_core import to_json

from ._calls import CallError
from ._endpoints import Parameter

# A decimal with a larger exponent keeps it, so that a short key cannot expand to a huge text.
MAX_EXPONENT = 100

# The entity's key is its text.
Key: TypeAlias = str | int | UUID
Convert: TypeAlias = Callable[[str], Key]


class InvalidKey(CallError):
    """No entity can have this key. It is a `CallError`, because a call raises no other status."""


def key_text(key: Key, convert: Convert | None = None) -> str:
    """Fails unless the key is the text of what it is converted to."""
    if key in (None, ""):
        raise InvalidKey(400, "a key cannot be empty")
    text = key if isinstance(key, str) else str(key)
    if not convert:
        return text
    try:
        converted = convert(text)
    except Exception as error:
        raise InvalidKey(404, "this key is not valid") from error
    if not isinstance(converted, Key):
        raise TypeError("the `key` of a kind must return a str, an int or a UUID, or raise")
    if str(converted) != text:
        raise InvalidKey(404, advice(str(converted)))
    return text


def advice(canonical: str) -> str:
    return f"no entity has a key in this spelling; write it as {canonical!r}" if canonical else "this key is not valid"


def _normalised(value: Any) -> Any:
    """Chooses one of the values that are equal but serialise differently."""
    if isinstance(value, Decimal):
        value = value.normalize(Context(prec=MAX_PREC)) if value else Decimal()
        return Decimal(f"{value:f}") if abs(value.adjusted()) <= MAX_EXPONENT else value
    if isinstance(value, datetime) and value.tzinfo:
        return value.astimezone(UTC)
    return value + 0.0 if isinstance(value, float) else value


@functools.lru_cache(maxsize=4096)
def _adapter(parameter: Parameter) -> TypeAdapter[Any]:
    annotated: Any = Annotated
    field = parameter.field
    return TypeAdapter(annotated[(field.annotation, *field.metadata)] if field.metadata else field.annotation)


def _validate(parameter: Parameter, text: str) -> Any:
    if model := parameter.model:
        # This includes the model's own validators. It fails if they need other members, or if the model is frozen.
        with suppress(Exception):
            validated = model.__pydantic_validator__.validate_assignment(model.model_construct(), parameter.attribute, text)
            return getattr(validated, parameter.attribute)
    return _adapter(parameter).validate_python(text)


def canonical(parameter: Parameter, key: str) -> str:
    """The text that the validated key serialises to.

    Returns the key itself if it is invalid, which the framework reports, or if no text is known to validate to the same value.
    """
    spellings: list[Callable[[Any], Any]] = [lambda value: _adapter(parameter).dump_python(_normalised(value), mode="json", warnings=False), str]
    for spell in spellings:
        # A validator of the program may raise anything.
        with suppress(Exception):
            data = spell(value := _validate(parameter, key))
            text = data if isinstance(data, str) else to_json(data).decode()
            if text == key or _validate(parameter, text) == value:
                return text
    return key


def is_spelling_of(text: str, key: object) -> bool:
    """Whether a common conversion turns `text` into `key`."""
    if isinstance(key, str):
        return normalize("NFKC", text).strip().casefold() == normalize("NFKC", key).strip().casefold()
    convert: Callable[..., object] = type(key)
    with suppress(Exception):
        return convert(text) == key
    return False
