"""Runs and children: jobs that take an argument, and whose return value is their result."""

import functools
import inspect
import json
import re
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, Unpack

from . import _running
from ._calls import OutgoingCall
from ._codec import dump, load, validate
from ._errors import ChildFailed, JobFailed
from ._keys import Key
from ._messages import resolved, stable_json
from ._outcomes import MAX_POLL, ask_outcome, result_of
from ._spans import present_trace
from ._times import Duration, Retries, retry_policy, seconds
from ._typing import signature_of
from ._wire import Steps, body_of, query

if TYPE_CHECKING:
    from ._kind import Kind

# The argument of a call that gives none.
ABSENT: Any = object()


def plain_name(job: str) -> str:
    """The name by which a program knows a job. That of a run is the name of its handler."""
    return re.sub(r":run-[0-9a-f]{32}$", "", job)


class RunOptions(Retries, total=False):
    """A policy for the job's retries, and the `idempotency_key` that names the run."""

    idempotency_key: str | None


class ChildOptions(Retries, total=False):
    """A policy for the child's retries, the `timeout` after which it is aborted, and whether to `detach` it, so that it may outlive its parent."""

    timeout: Duration | None
    detach: bool


class Function(NamedTuple):
    """The models in the annotations of a job's handler."""

    takes_argument: bool
    argument: Any
    # What a run without an argument gets.
    default: object
    result: Any


@functools.cache
def function_of(handler: Callable[..., Any]) -> Function:
    signature, module = signature_of(handler), getattr(handler, "__module__", "")
    parameters = [*signature.parameters.values()][1:]

    def model(annotation: Any) -> Any:
        # A job that returns nothing may still call `set_result`.
        try:
            return Any if annotation in (inspect.Signature.empty, None, "None") else resolved(annotation, module)
        except NameError as error:
            raise TypeError(f"the annotations of {handler!r} are the models of its runs, but {error}; define it in that module at run time") from None

    own = parameters[0] if parameters else inspect.Parameter("argument", inspect.Parameter.POSITIONAL_ONLY)
    default = None if own.default is own.empty else own.default
    return Function(bool(parameters), model(own.annotation), default, model(signature.return_annotation))


class Invocation:
    """One call of a job's handler. It checks the argument here, because the job could only fail for it."""

    def __init__(self, kind: "Kind", key: Key, job: str, argument: object, retries: Mapping[str, Any]) -> None:
        if ":" in job:
            raise ValueError(f"run the job by the name of its handler, without a suffix, unlike {job!r}")
        self.function = function_of(kind._handler("job", job))
        if argument is not ABSENT and not self.function.takes_argument:
            raise TypeError(f"the job {job} takes no argument; give its handler a second parameter")
        self.kind, self.key = kind.name, kind._key(key)
        model, value = self.function.argument, self.function.default if argument is ABSENT else argument
        self.body = dump(model, value) if model is bytes else stable_json(model, validate(model, value))
        self.parameters = {"kind": self.kind, "key": self.key, **retry_policy(retries)}


def _request(kind: "Kind", key: Key, job: str, argument: object, options: RunOptions, wait: Mapping[str, str]) -> Steps[Any]:
    own = Invocation(kind, key, job, argument, {name: value for name, value in options.items() if name != "idempotency_key"})
    kind._check_unlocked(key)
    call = OutgoingCall("/run" + query({**own.parameters, "job": job, **wait}), own.body, options.get("idempotency_key"))
    return json.loads((yield from call.send(None)))


def start(kind: "Kind", key: Key, job: str, argument: object, **options: Unpack[RunOptions]) -> Steps[str]:
    return str((yield from _request(kind, key, job, argument, options, {"wait": "false"}))["id"])


def run(kind: "Kind", key: Key, job: str, argument: object, timeout: Duration, **options: Unpack[RunOptions]) -> Steps[Any]:
    limit = float(seconds(timeout))
    deadline = time.monotonic() + limit
    outcome = yield from _request(kind, key, job, argument, options, {"timeout": seconds(min(limit, MAX_POLL))})
    return (yield from _await_end(kind, key, outcome["id"], outcome, deadline))


def run_result(kind: "Kind", key: Key, run: str, timeout: Duration) -> Steps[Any]:
    kind._check_unlocked(key)
    return (yield from _await_end(kind, key, run, None, time.monotonic() + float(seconds(timeout))))


def _await_end(kind: "Kind", key: Key, run: str, outcome: Any, deadline: float) -> Steps[Any]:
    while outcome is None or outcome["state"] == "running":
        if (left := deadline - time.monotonic()) <= 0 and outcome:
            raise TimeoutError(f"the run {run} has not ended yet; wait for it with `run_result`. `funk state jobs` shows its errors")
        wait = min(max(left, 0), MAX_POLL)
        outcome = yield from _running.from_here(functools.partial(ask_outcome, kind=kind.name, key=kind._key(key), job=run, timeout=wait))
    if (data := result_of(outcome)) is None:
        raise JobFailed("there is no such run: it was never started, or was deleted, or has expired")
    return load(function_of(kind._handler("job", run)).result, data)


class Child(NamedTuple):
    """What the request that begins a step says about its child."""

    parameters: Mapping[str, str | None]
    argument: bytes


def child_of(kind: "Kind", key: Key, job: str, argument: object, options: ChildOptions) -> tuple[Child, Any]:
    """Also returns the model of the result."""
    own = Invocation(kind, key, job, argument, {name: value for name, value in options.items() if name not in ("timeout", "detach")})
    timeout = None if (duration := options.get("timeout")) is None else seconds(duration)
    parameters = {**own.parameters, "run": job, "timeout": timeout, "detach": "true" if options.get("detach") else None, "trace": present_trace()}
    return Child(parameters, own.body), own.function.result


def result_of_child(step: str, model: Any, ended: bytes) -> Any:
    outcome = json.loads(ended)
    if outcome["state"] == "failed":
        raise ChildFailed(f"the child {step!r} has failed: {outcome['reason']}")
    return load(model, body_of(outcome))
