"""Waits for the end of a job."""

import time
from collections.abc import Callable
from typing import Any

from ._codec import load
from ._connections import Request
from ._errors import JobFailed
from ._times import Duration, seconds
from ._wire import Steps, body_of, exchange, query

# In seconds. The proxy allows no longer wait.
MAX_POLL = 60


def ask_outcome(url: Callable[[], str], kind: str, key: str, job: str, timeout: float) -> Steps[Any]:
    parameters = query({"kind": kind, "key": key, "job": job, "timeout": seconds(timeout)})
    return (yield from exchange(Request("GET", f"{url()}/result{parameters}"))).json()


def result_of(outcome: Any) -> bytes | None:
    if outcome["state"] == "failed":
        raise JobFailed(outcome["reason"])
    return body_of(outcome) if outcome.keys() & {"text", "base64"} else None


def await_result(url: Callable[[], str], kind: str, key: str, job: str, model: Any, timeout: Duration) -> Steps[Any]:
    deadline = time.monotonic() + float(seconds(timeout))
    while (outcome := (yield from ask_outcome(url, kind, key, job, min(deadline - time.monotonic(), MAX_POLL))))["state"] == "running":
        if time.monotonic() >= deadline:
            raise TimeoutError(f"the job {job} is still running")
    return None if (data := result_of(outcome)) is None else load(model, data)
