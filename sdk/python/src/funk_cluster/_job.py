"""Jobs: entities with steps and waits."""

import functools
import inspect
import json
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Any, Unpack, cast, overload

from ._attempt import Action, Attempt, NotYet
from ._branches import beside, complete
from ._entity import AsyncEntity, BaseEntity, Entity
from ._errors import JobFailed
from ._keys import Key
from ._kind import F, Kind
from ._outcomes import ask_outcome, result_of
from ._runs import ABSENT, ChildOptions, child_of, plain_name, result_of_child
from ._schema import Migrate
from ._session import Session
from ._steps import Options, Step, StepOptions
from ._times import Duration, retry_policy, seconds
from ._tries import Try
from ._typing import V
from ._wire import Steps, T, body_of, check_may_block, named

# With a mapping, each name has the model of its value.
Names = Iterable[str] | Mapping[str, Any]
# Each action may come with the model of its result, or with all options of a step.
Actions = Mapping[str, Action | tuple[Action, Any] | Step]

# How a job asks for the outcome of another that it finds running: for a second each time, at growing intervals (rule W36).
POLL_SECONDS = 1
POLL_OPTIONS = Options(retry_policy({"max_backoff": 30}), unretried=(JobFailed,))


@dataclass(frozen=True)
class Winner:
    """The signal, event or step that has won a race."""

    name: str
    """The name of the signal, event or step."""
    value: Any
    """The value of the signal or event, or the step's result."""


def _models(names: Names) -> Mapping[str, Any]:
    return names if isinstance(names, Mapping) else dict.fromkeys([names] if isinstance(names, str) else names, Any)


def _as_step(action: Action | tuple[Action, Any] | Step) -> Step:
    return action if isinstance(action, Step) else Step(*action) if isinstance(action, tuple) else Step(action)


def _complete(work: Coroutine[Any, Any, T]) -> T:
    with closing(work):
        check_may_block()
        return complete(work)


def _must_be_awaited(method: F) -> F:
    """Python only warns of a coroutine that is never awaited, and the job would succeed without that step."""

    @functools.wraps(method)
    def call(job: "AsyncJob", *arguments: Any, **keywords: Any) -> Any:
        work = method(job, *arguments, **keywords)
        job._attempt.forks.note_call(arguments[0] if arguments else keywords["name"], work)
        return work

    return cast(F, call)


class BaseJob(BaseEntity[V]):
    def __init__(self, session: Session, name: str, attempt: Attempt | None = None, version: int = 1, argument: Callable[[], Any] = type(None)) -> None:
        super().__init__(session)
        self._argument = argument
        self.name = plain_name(name)
        """The name of this job, with its suffix. A run has the name of its handler. In `on_job_failed` it names the job that has failed."""
        self.run_id = None if name == self.name else name
        """The id by which others signal or cancel this job, if it is a run."""
        self.version = version
        """The version of `Kind.job` under which this job began. Branch on it to let older jobs finish their old path."""
        self._attempt = attempt or Attempt(session)

    @property
    def argument(self) -> Any:
        """The argument of a run, for `on_job_failed`. None for any other job."""
        return self._argument()

    @property
    def try_number(self) -> int:
        """Inside an action: the number of this try of its step, from 1.

        Each error raises it, and it never falls. A crash or a move repeats a try under the same number.
        """
        if not isinstance(own := self._session, Try):
            raise RuntimeError("try_number exists only inside the action of a step")
        return own.number

    async def _keep_steps(self) -> None:
        self._session.write("PUT", "/keep")
        await self._attempt.end("commit")

    def set_result(self, value: object) -> None:
        """Sets what those who wait for the job get once it has ended. It stays until the job is started again.

        It is a buffered write, so it is not awaited. It overrides what the job's handler returns.
        """
        self._attempt.has_result = True
        self._session.write("PUT", "/result", self._attempt.encode(self.name, type(value), value))

    def _result(self, step: str, model: Any, migrate: Migrate | None) -> Steps[Any]:
        [data] = yield from self._session.read(named("steps", step))
        return None if data is None else self._attempt.decode(model, data, has_version=True, migrate=migrate)

    def _begun(self, step: str) -> Steps[str | None]:
        [data] = yield from self._session.read(named("steps", step) + "/id")
        return None if data is None else data.decode()

    async def _wait(self, resource: str, name: str, model: Any, timeout: Duration | None) -> Any:
        data = await self._attempt.wait(resource, name, None if timeout is None else seconds(timeout))
        return None if data is None else self._attempt.decode(model, data)

    async def _race(self, name: str, signals: Names, events: Names, steps: Actions, timeout: Duration | None) -> Winner | None:
        runs = {step: _as_step(action) for step, action in steps.items()}
        models: dict[str, Mapping[str, Any]] = {"signal": _models(signals), "event": _models(events), "step": steps}
        sources = [{sort: source} for sort, names in models.items() for source in names]
        if (winner := await self._attempt.race(name, sources, runs, None if timeout is None else seconds(timeout))) is None:
            return None
        if "value" not in winner:
            winner["value"] = self._attempt.decode(models[winner["type"]].get(winner["name"], Any), body_of(winner))
        return Winner(winner["name"], winner["value"])

    def child(self, kind: Kind, key: Key, job: str, argument: object = ABSENT, **options: Unpack[ChildOptions]) -> Step:
        """A child for the `steps` of a `race`, with the arguments of `run`. If it loses, it is aborted, unless it is detached."""
        child, model = child_of(kind, key, job, argument, options)

        def take_result(_: str) -> Any:
            own = cast(Try, self._session)
            return result_of_child(own.name, model, own.outcome)

        async def take_in_loop(step_id: str) -> Any:
            return take_result(step_id)

        step = Step(take_in_loop if isinstance(self, AsyncJob) else take_result, model)
        step._arguments = *step._arguments[:2], Options(child=child)
        return step

    async def _ask_outcome(self, kind: Kind, key: Key, job: str) -> bytes:
        outcome = await beside(ask_outcome(self._session.url_for_others, kind.name, kind._key(key), job, POLL_SECONDS))
        if outcome["state"] == "running":
            raise NotYet
        # As the step's error, a failure is stored only if the job handles it. Otherwise the next attempt asks again, and finds a resumed job.
        if outcome["state"] == "failed":
            raise JobFailed(outcome["reason"])
        return json.dumps(outcome).encode()

    async def _wait_for_job(self, name: str, kind: Kind, key: Key, job: str, ask: Action, model: Any) -> Any:
        # A mistyped name would be awaited for ever. A kind without handlers may be another program's.
        if any(work == "job" for work, _ in kind._handlers):
            with self._attempt._or_abort():
                kind._handler("job", job)
        watch = {"watch": job, "kind": kind.name, "key": kind._key(key)}, b""
        # A step inside another cannot be woken.
        options = POLL_OPTIONS if isinstance(self._session, Try) else replace(POLL_OPTIONS, child=watch)
        data = result_of(json.loads(await self._attempt.step(name, ask, bytes, options)))
        return None if data is None else self._attempt.decode(model, data)


class Job(BaseJob[V], Entity[V]):
    """What the handler of a job gets. It starts again from its first line after an error, a crash or a wait, and skips the stored steps.

    Each step, wait and sleep has a name of its own, and commits the open transaction. They raise only the exceptions of your own actions.
    To wait, or after any other error, they end the attempt with an exception that `except Exception` does not catch. `finally` blocks run.

    Changes, messages and calls outside steps take effect once, however often the job starts again. Its reads of the entity get the same replies.
    """

    # A result that does not fit its model becomes `object`, so that its use is an error.
    @overload
    def step(self, name: str, action: Callable[[str], T], model: type[T], **options: Unpack[StepOptions]) -> T: ...
    @overload
    def step(self, name: str, action: Callable[[str], T], model: type[object], **options: Unpack[StepOptions]) -> object: ...  # type: ignore[overload-cannot-match]
    @overload
    def step(self, name: str, action: Callable[[str], T], model: Any = Any, **options: Unpack[StepOptions]) -> T: ...
    def step(self, name: str, action: Callable[[str], Any], model: Any = Any, **options: Unpack[StepOptions]) -> Any:
        """Runs `action(id)` and stores its result, or returns the stored one. Give the result's `model` unless it is plain JSON.

        An action that fails or is cut off runs again with the same id: pass that to the outside service as an idempotency key.
        Each try is a transaction: its changes of the entity are committed with its result, and discarded on any other outcome.

        The job gets a stored copy of the action's exception. If it catches that and continues, later attempts get the same, and do not run the action.

        - With `attempts`, `backoff` or `max_backoff` the step is retried by itself, and raises only the exception of its last try.
        - `retry(error, try_number)` also makes it retry. It returns False to stop, True for the usual backoff, or a delay.
        - `timeout` ends a try with `StepTimeout`. It cancels a task. A thread runs on, but can no longer use the entity.
        - `migrate(version, data)` converts the JSON of a result that an earlier version of the job has stored.
        - With a `limit`, each try queues until that `Limit` admits it. The `timeout` does not run meanwhile. Such a step cannot be inside another.
        """
        return _complete(self._attempt.step(name, action, model, Options.parse(options)))

    def update_once(self, name: str, change: Callable[[V], T], model: Any = Any, *, migrate: Migrate | None = None) -> T:
        """A step that calls `change(value)` with the entity's value, and stores its result.

        Its changes take effect exactly once. Other branches of the job wait for it, so it does not conflict with them.
        """
        result: T = _complete(self._attempt.step(name, lambda _: change(self.get()), model, Options(migrate=migrate), is_update=True))
        return result

    @overload
    def result(self, step: str, model: type[T], *, migrate: Migrate | None = None) -> T | None: ...
    @overload
    def result(self, step: str, model: Any = Any, *, migrate: Migrate | None = None) -> Any: ...
    def result(self, step: str, model: Any = Any, *, migrate: Migrate | None = None) -> Any:
        """The stored result of a step, or None. It runs nothing, and locks the key as any read does."""
        return self._session.run(self._result(step, model, migrate))

    def keep_steps(self) -> None:
        """In `on_job_failed`: keeps the job once the handler has ended, so that it can be resumed. It commits the open transaction.

        A resumed job repeats no stored step, so do not undo any.
        """
        _complete(self._keep_steps())

    def begun(self, step: str) -> str | None:
        """The id of a step whose action may have run, with or without a result. None if it has never begun. Compensate by this id."""
        return self._session.run(self._begun(step))

    @overload
    def wait_for(self, name: str, model: type[T], *, timeout: Duration | None = None) -> T | None: ...
    @overload
    def wait_for(self, name: str, model: Any = Any, *, timeout: Duration | None = None) -> Any: ...
    def wait_for(self, name: str, model: Any = Any, *, timeout: Duration | None = None) -> Any:
        """The signal of this name, or None if `timeout` has passed first. It counts from the first attempt that gets here."""
        return _complete(self._wait("waits", name, model, timeout))

    @overload
    def next_event(self, name: str, model: type[T], *, timeout: Duration | None = None) -> T | None: ...
    @overload
    def next_event(self, name: str, model: Any = Any, *, timeout: Duration | None = None) -> Any: ...
    def next_event(self, name: str, model: Any = Any, *, timeout: Duration | None = None) -> Any:
        """The next event of this name, or None if `timeout` has passed first. Call it in a loop."""
        return _complete(self._wait("events", name, model, timeout))

    def sleep(self, name: str, duration: Duration) -> None:
        """Waits for a time. A number is in seconds."""
        _complete(self._wait("sleeps", name, None, duration))

    def race(self, name: str, *, signals: Names = (), events: Names = (), steps: Actions | None = None, timeout: Duration | None = None) -> Winner | None:
        """The first of these signals, events and steps, or None after `timeout`. Later attempts get the same.

        A step that fails first raises its exception. Signals and events that lose stay for a later wait. A step that loses is
        cancelled, and its changes are discarded. A thread runs on, but can no longer use the entity.

        To give the values models, pass `{name: Model}` as `signals` or `events`, and `{name: (action, Model)}` as `steps`.
        For the options of a step, pass `{name: Step(action, Model, timeout=10)}`. For a child, pass `{name: job.child(...)}`.
        """
        return _complete(self._race(name, signals, events, steps or {}, timeout))

    def run(self, name: str, kind: Kind, key: Key, job: str, argument: object = ABSENT, **options: Unpack[ChildOptions]) -> Any:
        """A step that runs a job of any entity as a child, and returns its result. Several can run at once, and this job holds no task meanwhile.

        The child starts once. If this job ends, is cancelled or fails for good first, the child is aborted, so that it compensates.
        If the child fails for good or is cancelled, this raises `JobFailed`. Unless the job catches that, it fails for good too.

        - After `timeout` the child is aborted. The step ends once the child has compensated.
        - With `detach=True` the child may outlive this job.
        - `attempts`, `backoff` and `max_backoff` are the child's policy. A child that is kept keeps this job waiting.
        """
        return _complete(self._attempt.step(name, *self.child(kind, key, job, argument, **options)._arguments))

    def wait_for_job(self, name: str, kind: Kind, key: Key, job: str, model: Any = Any) -> Any:
        """A step that waits for another job of any entity, and returns its result or raises `JobFailed`.

        The result is that of `Kind.job_result`. Several such steps can run at once.
        """
        return _complete(self._wait_for_job(name, kind, key, job, lambda _: complete(self._ask_outcome(kind, key, job)), model))

    def commit(self) -> None:
        """Makes the changes durable and unlocks the key. Inside an action it commits those of that try, whatever its outcome."""
        _complete(self._attempt.end("commit"))

    def rollback(self) -> None:
        """Discards the changes and unlocks the key. Inside an action it discards those of that try."""
        _complete(self._attempt.end("rollback"))


class AsyncJob(BaseJob[V], AsyncEntity[V]):
    """A `Job` whose steps and waits are awaited. An action may be `async`."""

    @overload
    async def step(self, name: str, action: Callable[[str], Awaitable[T]], model: type[T], **options: Unpack[StepOptions]) -> T: ...
    @overload
    async def step(self, name: str, action: Callable[[str], T], model: type[T], **options: Unpack[StepOptions]) -> T: ...
    @overload
    async def step(self, name: str, action: Callable[[str], T], model: type[object], **options: Unpack[StepOptions]) -> object: ...  # type: ignore[overload-cannot-match]
    @overload
    async def step(self, name: str, action: Callable[[str], Awaitable[T]], model: Any = Any, **options: Unpack[StepOptions]) -> T: ...
    @overload
    async def step(self, name: str, action: Callable[[str], T], model: Any = Any, **options: Unpack[StepOptions]) -> T: ...
    @_must_be_awaited
    async def step(self, name: str, action: Callable[[str], Any], model: Any = Any, **options: Unpack[StepOptions]) -> Any:
        """Runs `action(id)` and stores its result, or returns the stored one. Give the result's `model` unless it is plain JSON.

        `Job.step` has the details.
        """
        return await self._attempt.step(name, action, model, Options.parse(options))

    @overload
    async def update_once(self, name: str, change: Callable[[V], Awaitable[T]], model: Any = Any, *, migrate: Migrate | None = None) -> T: ...
    @overload
    async def update_once(self, name: str, change: Callable[[V], T], model: Any = Any, *, migrate: Migrate | None = None) -> T: ...
    @_must_be_awaited
    async def update_once(self, name: str, change: Callable[[V], Any], model: Any = Any, *, migrate: Migrate | None = None) -> Any:
        """A step that calls `change(value)` with the entity's value, and stores its result.

        `Job.update_once` has the details.
        """

        async def action(_: str) -> Any:
            result = change(await self.get())
            return await result if inspect.isawaitable(result) else result

        return await self._attempt.step(name, action, model, Options(migrate=migrate), is_update=True)

    @overload
    async def result(self, step: str, model: type[T], *, migrate: Migrate | None = None) -> T | None: ...
    @overload
    async def result(self, step: str, model: Any = Any, *, migrate: Migrate | None = None) -> Any: ...
    async def result(self, step: str, model: Any = Any, *, migrate: Migrate | None = None) -> Any:
        """The stored result of a step, or None. It runs nothing, and locks the key as any read does."""
        return await self._session.arun(self._result(step, model, migrate))

    async def keep_steps(self) -> None:
        """In `on_job_failed`: keeps the job once the handler has ended, so that it can be resumed. It commits the open transaction.

        `Job.keep_steps` has the details.
        """
        await self._keep_steps()

    async def begun(self, step: str) -> str | None:
        """The id of a step whose action may have run, with or without a result. None if it has never begun. Compensate by this id."""
        return await self._session.arun(self._begun(step))

    @overload
    async def wait_for(self, name: str, model: type[T], *, timeout: Duration | None = None) -> T | None: ...
    @overload
    async def wait_for(self, name: str, model: Any = Any, *, timeout: Duration | None = None) -> Any: ...
    @_must_be_awaited
    async def wait_for(self, name: str, model: Any = Any, *, timeout: Duration | None = None) -> Any:
        """The signal of this name, or None if `timeout` has passed first. It counts from the first attempt that gets here."""
        return await self._wait("waits", name, model, timeout)

    @overload
    async def next_event(self, name: str, model: type[T], *, timeout: Duration | None = None) -> T | None: ...
    @overload
    async def next_event(self, name: str, model: Any = Any, *, timeout: Duration | None = None) -> Any: ...
    @_must_be_awaited
    async def next_event(self, name: str, model: Any = Any, *, timeout: Duration | None = None) -> Any:
        """The next event of this name, or None if `timeout` has passed first. Call it in a loop."""
        return await self._wait("events", name, model, timeout)

    @_must_be_awaited
    async def sleep(self, name: str, duration: Duration) -> None:
        """Waits for a time. A number is in seconds."""
        await self._wait("sleeps", name, None, duration)

    @_must_be_awaited
    async def race(self, name: str, *, signals: Names = (), events: Names = (), steps: Actions | None = None, timeout: Duration | None = None) -> Winner | None:
        """The first of these signals, events and steps, or None after `timeout`. Later attempts get the same.

        `Job.race` has the details.
        """
        return await self._race(name, signals, events, steps or {}, timeout)

    @_must_be_awaited
    async def run(self, name: str, kind: Kind, key: Key, job: str, argument: object = ABSENT, **options: Unpack[ChildOptions]) -> Any:
        """A step that runs a job of any entity as a child, and returns its result or raises `JobFailed`.

        `Job.run` has the details.
        """
        return await self._attempt.step(name, *self.child(kind, key, job, argument, **options)._arguments)

    @_must_be_awaited
    async def wait_for_job(self, name: str, kind: Kind, key: Key, job: str, model: Any = Any) -> Any:
        """A step that waits for another job of any entity, and returns its result or raises `JobFailed`.

        `Job.wait_for_job` has the details.
        """
        return await self._wait_for_job(name, kind, key, job, lambda _: self._ask_outcome(kind, key, job), model)

    async def commit(self) -> None:
        """Makes the changes durable and unlocks the key. Inside an action it commits those of that try, whatever its outcome."""
        await self._attempt.end("commit")

    async def rollback(self) -> None:
        """Discards the changes and unlocks the key. Inside an action it discards those of that try."""
        await self._attempt.end("rollback")
