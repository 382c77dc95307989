"""The options of a step, and the versions of its result."""

import inspect
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Unpack

from ._errors import reason_to_give_up
from ._json import parse, serialize
from ._limits import Limit
from ._schema import PREFIX, Migrate
from ._tasks import logger
from ._times import Duration, Retries, retry_policy, seconds
from ._wire import EXCUSED, FunkError

# In seconds.
MAX_DELAY = 365 * 86_400

Retry = Callable[[Exception, int], bool | Duration]
"""Takes the exception of a try and its number. Returns False to stop, True for the usual backoff, or the delay until the next try."""


class StepOptions(Retries, total=False):
    """A policy for retries, the `timeout` of each try, a function that decides on each `retry`, one to `migrate` an older result, and a `limit`."""

    timeout: Duration | None
    retry: Retry | None
    migrate: Migrate | None
    limit: Limit | None


@dataclass(frozen=True)
class Options:
    policy: Mapping[str, str] = field(default_factory=dict)
    # In seconds.
    timeout: float | None = None
    retry: Retry | None = None
    migrate: Migrate | None = None
    limit: Limit | None = None
    # The parameters and the argument of the child that the step runs.
    child: tuple[Mapping[str, str | None], bytes] | None = None
    # The policy does not apply to these errors.
    unretried: tuple[type[Exception], ...] = ()

    @staticmethod
    def parse(options: StepOptions) -> "Options":
        if not options:
            return NO_OPTIONS
        if unknown := sorted(options.keys() - StepOptions.__optional_keys__):
            raise TypeError(f"a step has no option {unknown[0]}; use attempts, backoff, max_backoff, timeout, retry, migrate and limit")
        if all(value is None for value in options.values()):
            return NO_OPTIONS
        timeout = None if (duration := options.get("timeout")) is None else float(seconds(duration))
        if timeout is not None and not timeout > 0:
            raise ValueError("the timeout of a step must be positive")
        if not isinstance(limit := options.get("limit"), Limit | None):
            raise TypeError(f"the limit of a step must be a Limit, not {type(limit).__name__}")
        policy = retry_policy({name: value for name, value in options.items() if name in Retries.__optional_keys__})
        return Options(policy, None if timeout == float("inf") else timeout, options.get("retry"), options.get("migrate"), limit)

    def parameters_after(self, error: Exception, try_number: int) -> Mapping[str, str]:
        """The parameters of the request that reports this error. Without any, the proxy does not retry the step."""
        if reason_to_give_up(error) or isinstance(error, self.unretried):
            return {}
        if not self.retry:
            return self.policy
        try:
            return {**self.policy, **_parameters_of(self.retry(error, try_number))}
        except Exception:
            # The try must still count, or `attempts` would never run out.
            logger.exception("the function `retry` of a step has failed, so the step gets its usual backoff")
            return {**self.policy, "retry": "true"}


def _parameters_of(decision: object) -> dict[str, str]:
    if isinstance(decision, bool):
        return {"retry": str(decision).lower()}
    if inspect.iscoroutine(decision):
        decision.close()
    delay = decision.total_seconds() if isinstance(decision, timedelta) else decision
    if not isinstance(delay, int | float) or (isinstance(delay, float) and math.isnan(delay)):
        raise TypeError(f"`retry` must return False, True or a delay, not {decision!r}")
    # A delay until a given time is negative once that time has passed.
    return {"delay": seconds(min(max(0, delay), MAX_DELAY))}


NO_OPTIONS = Options()


class Step:
    """A step of a race, with the arguments of `Job.step`: `steps={"score": Step(model.score, Score, timeout=10, attempts=3)}`."""

    def __init__(self, action: Callable[[str], Any], model: Any = Any, **options: Unpack[StepOptions]) -> None:
        self._arguments = action, model, Options.parse(options)


def with_version(version: int, result: bytes) -> bytes:
    """Version 1 needs no line, unless the result is bytes that look like one."""
    return b"funk:v%d\n%b" % (version, result) if version > 1 or PREFIX.match(result) else result


def in_version(version: int, stored: bytes, model: Any, migrate: Migrate | None) -> bytes:
    """The stored result, as this version of the job reads it."""
    written, result = (int(prefix[1]), stored[prefix.end() :]) if (prefix := PREFIX.match(stored)) else (1, stored)
    if written > version:
        raise newer_version("a result of the job has", written, version)
    if written == version or not migrate:
        return result
    return bytes(migrate(written, result)) if model is bytes else serialize(migrate(written, parse(result)))


def newer_version(subject: str, found: int, known: int) -> FunkError:
    return FunkError(EXCUSED, f"{subject} version {found}, but this program knows only {known}; complete the rollout of the newer program")
