"""Durations, policies for retries, and the times of timers that repeat."""

import itertools
import os
import time
from collections.abc import Mapping
from datetime import timedelta
from typing import Any, TypedDict

from . import _running, _wire
from ._connections import Request
from ._tasks import logger
from ._wire import FunkError, Steps, exchange, query

# A number is in seconds.
Duration = float | timedelta

# In seconds.
SCHEDULE_RETRY_INTERVAL = 0.5
# Fewer failures are normal while a node starts.
FAILURES_PER_WARNING = 120


class Retries(TypedDict, total=False):
    """The delay after a failure doubles from `backoff` (0.1 s) to `max_backoff` (300 s). Without `attempts` there is no limit."""

    attempts: int | None
    backoff: Duration | None
    max_backoff: Duration | None


def seconds(delay: Duration) -> str:
    return f"{delay.total_seconds() if isinstance(delay, timedelta) else delay:f}"


def retry_policy(retries: Mapping[str, Any]) -> dict[str, str]:
    if unknown := sorted(retries.keys() - Retries.__optional_keys__):
        raise TypeError(f"a policy for retries has no {unknown[0]}; use attempts, backoff and max_backoff")
    return {name: f"{value:d}" if name == "attempts" else seconds(value) for name, value in retries.items() if value is not None}


def repetition(every: Duration | None, cron: str | None, zone: str) -> dict[str, str | None]:
    if (every is None) == (cron is None) or (cron is None and zone != "UTC"):
        raise ValueError("give either `every`, or `cron` and its `zone`")
    return {"cron": cron, "zone": zone} if every is None else {"every": seconds(every)}


def _check_cron(expression: str, zone: str) -> Steps[None]:
    # Longer ones are invalid anyway, and might not fit a URL.
    parameters = query({"cron": expression[:1000], "zone": zone[:100]})
    try:
        yield from _running.from_here(lambda url: exchange(Request("GET", f"{url()}/schedule{parameters}")))
    except FunkError as error:
        if error.status != 422:
            raise
        raise ValueError(error.message) from None


async def check_cron(expression: str, zone: str = "UTC") -> None:
    """Raises `ValueError` with the reason unless a timer can repeat by this expression. It leaves the transaction alone."""
    await _wire.arun(_check_cron(expression, zone))


def check_cron_sync(expression: str, zone: str = "UTC") -> None:
    """Raises `ValueError` unless a timer can repeat by this expression, as `check_cron` does. It blocks the thread."""
    _wire.check_may_block()
    _wire.run(_check_cron(expression, zone))


def set_schedule(timer: str, parameters: str) -> None:
    """Retries until the proxy serves, which it does only after its program has started."""
    if "FUNK_STATE_URL_FILE" not in os.environ:
        return logger.warning("the timer %s is not scheduled, because FUNK_STATE_URL_FILE is not set", timer)
    for failures in itertools.count(1):
        try:
            _wire.run(exchange(Request("PUT", f"{_wire.secret_url()}/schedule{parameters}")))
            return
        except FunkError as error:
            if error.status in (400, 413):
                return logger.error("the timer %s cannot be scheduled: %s", timer, error)
            if failures % FAILURES_PER_WARNING == 0:
                logger.warning("the timer %s is not scheduled yet: %s", timer, error)
        time.sleep(SCHEDULE_RETRY_INTERVAL)
