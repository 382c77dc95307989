"""Values as bytes that sort like them. "Encoding of terms" in docs/internals/indexes.md specifies them for all languages."""

import math
import struct
from datetime import UTC, date, datetime, timedelta
from enum import Enum
from typing import TypeAlias
from uuid import UUID

Term: TypeAlias = str | bytes | int | float | Enum | date | timedelta | UUID | tuple["Term", ...]
"""What an index finds entities by: `str`, `bytes`, `bool`, `int`, `float`, `timedelta`, a `datetime` with a time zone, or a tuple of terms.

An `Enum` stands for its value, and a `date` or `UUID` for its text.
"""

EPOCH, MILLISECOND = datetime(1970, 1, 1, tzinfo=UTC), timedelta(milliseconds=1)
SIGN, ALL_BITS = 1 << 63, (1 << 64) - 1


def encode(term: Term) -> bytes:
    match term:
        case Enum():
            return encode(term.value)
        case bytes():
            return term
        case str():
            return term.encode(errors="surrogateescape")
        case bool():
            return b"true" if term else b"false"
        case int():
            return _integer(term)
        case float():
            return _float(term)
        case datetime():
            if term.utcoffset() is None:
                raise ValueError("a datetime without a time zone is no term, because nodes could read it differently; give it `tzinfo`")
            return encode(term - EPOCH)
        case timedelta():
            return _integer(term // MILLISECOND)
        case date() | UUID():
            return str(term).encode()
        case tuple():
            return b"".join(encode(item).replace(b"\1", b"\1\2").replace(b"\0", b"\1\1") + b"\0" for item in term)
    raise TypeError(f"a {type(term).__name__} is no term; use text, an enum, a number, a time, or a tuple of these")


def upper_bound(term: Term) -> bytes:
    """That of a tuple also includes all tuples that start with its items: they have the byte 0 where this ends with 1."""
    if not isinstance(term, tuple):
        return encode(term)
    return encode(term)[:-1] + b"\1" if term else b"\xff" * 256


def _float(number: float) -> bytes:
    if not math.isfinite(number):
        raise ValueError(f"{number} is no term; use a finite number")
    # The addition turns -0 into 0.
    [bits] = struct.unpack(">Q", struct.pack(">d", number + 0.0))
    return b"%016x" % (bits ^ (ALL_BITS if bits & SIGN else SIGN))


def _integer(number: int) -> bytes:
    """Beyond 53 bits, the distance from the next lower float follows that float."""
    if not -SIGN <= number <= ALL_BITS:
        raise ValueError("an integer of more than 64 bits is no term; use a float or text")
    nearest = float(number)
    floor = math.nextafter(nearest, -math.inf) if nearest > number else nearest
    rest = number - int(floor)
    return _float(floor) + (b"%03x" % rest if rest else b"")
