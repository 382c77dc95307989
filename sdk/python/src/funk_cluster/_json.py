"""Reads and writes plain JSON without rounding a number."""

import json
import re
from collections import Counter
from decimal import Decimal
from typing import Any

from pydantic_core import PydanticSerializationError, to_json

# A float holds every number with fewer characters.
LONG_NUMBER = 16
AS_ZEROS = bytes.maketrans(b"123456789.", b"0" * 10)
NUMBER = re.compile(rb"-?[0-9]+(?:\.[0-9]+)?(?:[eE][-+]?[0-9]{1,4})?")
# Some languages print every float with so many digits, although fewer would do.
FLOAT_DIGITS = 17


class Digits:
    """A number that a float would round. It can be copied, but allows no arithmetic."""

    def __init__(self, text: str) -> None:
        self.text = text

    def __repr__(self) -> str:
        return self.text


def _may_have_long_number(data: bytes) -> bool:
    """Every read asks this, and a regular expression takes much longer."""
    return b"0" * LONG_NUMBER in data.translate(AS_ZEROS)


def _as_float(number: Decimal) -> Decimal:
    return Decimal(repr(float(number)))


def _fits_float(number: Decimal) -> bool:
    if number != number.to_integral_value():
        return len(number.as_tuple().digits) <= FLOAT_DIGITS
    return number in (_as_float(number), Decimal(f"{float(number):.{FLOAT_DIGITS}g}"))


def parse(data: bytes) -> Any:
    if not _may_have_long_number(data):
        return json.loads(data)
    return json.loads(data, parse_float=lambda text: float(text) if _fits_float(Decimal(text)) else Digits(text))


def serialize(data: Any) -> bytes:
    if isinstance(data, Digits):
        return data.text.encode()
    try:
        return to_json(data)
    except PydanticSerializationError:
        if isinstance(data, dict):
            return b"{%b}" % b",".join(b"%b:%b" % (to_json(str(name)), serialize(member)) for name, member in data.items())
        if isinstance(data, list | tuple):
            return b"[%b]" % b",".join(map(serialize, data))
        raise


def long_numbers(data: bytes) -> list[Decimal]:
    """The numbers that a float would round."""
    texts: list[str] = []
    if _may_have_long_number(data):
        json.loads(data, parse_int=texts.append, parse_float=texts.append)
    return [number for text in texts if len(text) >= LONG_NUMBER and not _fits_float(number := Decimal(text))]


def has_rounded(numbers: list[Decimal], written: bytes) -> bool:
    """Whether `written` has the nearest float in place of one of these numbers. It may have them as text, as it has a `Decimal`."""
    found = Counter(Decimal(text.decode()) for text in NUMBER.findall(written))
    return any(_as_float(number) in found for number in Counter(numbers) - found)
