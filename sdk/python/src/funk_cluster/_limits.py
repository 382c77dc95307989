"""Limits for steps across the cluster."""

import copy
import re
from datetime import timedelta
from uuid import UUID

from ._keys import Key
from ._times import Duration, seconds
from ._wire import query

NAME = re.compile(r"[A-Za-z0-9_.-]{1,64}")
MAX_KEY_BYTES = 128
MAX_CONCURRENCY = 10_000
MAX_RATE_COUNT = 1_000_000
# In seconds.
MIN_PERIOD, MAX_PERIOD = 0.01, 31 * 86_400


def _whole(what: str, number: object, maximum: int) -> int:
    if isinstance(number, bool) or not isinstance(number, int) or not 1 <= number <= maximum:
        raise ValueError(f"{what} must be a whole number from 1 to {maximum:,}, not {number!r}")
    return number


def _rate(rate: object) -> dict[str, str | int]:
    if not (isinstance(rate, tuple | list) and len(rate) == 2):
        raise ValueError(f"the rate of a limit must be a count and a period, such as (100, 60), not {rate!r}")
    count, period = rate
    length = period.total_seconds() if isinstance(period, timedelta) else period
    if isinstance(length, bool) or not isinstance(length, int | float) or not MIN_PERIOD <= length <= MAX_PERIOD:
        raise ValueError(f"the period of a rate must be from {MIN_PERIOD} s to 31 days, not {period!r}")
    return {"rate": _whole("the count of a rate", count, MAX_RATE_COUNT), "period": seconds(length)}


class Limit:
    """Bounds the tries of all steps in the cluster that name it: `job.step("send", send, limit=mail.key(tenant))`.

    - `concurrency` is how many tries run at once.
    - `per_key` is how many of them have the same key.
    - `rate=(count, period)` lets at most `count` tries begin in any `period`, which is seconds or a `timedelta`.

    Each number is optional. Limits with the same name are one limit. An invalid name or number raises `ValueError`.
    """

    def __init__(self, name: str, *, concurrency: int | None = None, per_key: int | None = None, rate: tuple[int, Duration] | None = None) -> None:
        if not (isinstance(name, str) and NAME.fullmatch(name)):
            raise ValueError(f"the name of a limit must be 1 to 64 of A-Z, a-z, 0-9, '_', '.' and '-', not {name!r}")
        self._parameters: dict[str, str | int] = {"limit": name}
        for parameter, number in (("concurrency", concurrency), ("per_key", per_key)):
            if number is not None:
                self._parameters[parameter] = _whole(f"the {parameter} of a limit", number, MAX_CONCURRENCY)
        if rate is not None:
            self._parameters |= _rate(rate)

    @property
    def name(self) -> str:
        """The name by which `funk state limits` shows it."""
        return str(self._parameters["limit"])

    def key(self, key: Key | bytes) -> "Limit":
        """The same limit for the steps of one key, such as a tenant. Keys take turns, and steps without a key share one.

        A number or a UUID counts as its text. A key of more than 128 bytes raises `ValueError`.
        """
        if not isinstance(key, str | int | UUID | bytes):
            raise TypeError(f"the key of a limit must be a str, an int, a UUID or bytes, not {type(key).__name__}")
        text = key.decode(errors="surrogateescape") if isinstance(key, bytes) else key if isinstance(key, str) else str(key)
        if (size := len(text.encode(errors="surrogateescape"))) > MAX_KEY_BYTES:
            raise ValueError(f"the key of a limit has at most {MAX_KEY_BYTES} bytes, but this one has {size}; use a digest")
        keyed = copy.copy(self)
        keyed._parameters = self._parameters | {"key": text}
        return keyed

    def __repr__(self) -> str:
        return f"<Limit {' '.join(f'{name}={value!r}' for name, value in self._parameters.items())}>"

    def _query(self) -> str:
        """Continues the query of the request that begins a step."""
        return "&" + query(self._parameters).removeprefix("?")
