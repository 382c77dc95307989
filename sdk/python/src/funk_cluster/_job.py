"""Jobs: entities with steps and waits."""

import inspect
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, overload

from ._codec import Codec, load
from ._entity import AsyncEntity, BaseEntity, Entity, _after
from ._session import Session, Suspended
from ._wire import FunkError, Steps, T, body_of, named, operation

NOT_STORED, WAITING, TIMED_OUT = 201, 202, 204


class GiveUp(Exception):
    """Raise `GiveUp(reason)` in a job or in one of its steps to fail for good. The kind's `on_job_failed` handler gets the reason."""


def reason_to_give_up(error: BaseException | None) -> str | None:
    """Also if a task group or `raise ... from` has wrapped it."""
    if isinstance(error, GiveUp):
        return str(error).strip() or "the job gave up"
    if error is None:
        return None
    inner = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return next(filter(None, map(reason_to_give_up, (*inner, error.__cause__))), None)


def give_up(session: Session, reason: str) -> Steps[None]:
    session.require_current()
    yield from session.end("rollback")
    yield from session.commit_with(operation("POST", "/fail", reason.encode(errors="replace")))


class BaseJob(BaseEntity):
    def __init__(self, session: Session, name: str) -> None:
        super().__init__(session)
        self.name = name
        # The names of the steps whose actions are running.
        self._running: list[str] = []

    def _check_alone(self, others: int) -> None:
        """All steps share one transaction, so one would commit or discard what another has changed so far."""
        if others and self._session.has_changes():
            self._session.failure = FunkError(500, "steps that overlap cannot change the entity; change it in a step of its own")
            raise self._session.failure

    def _post(self, path: str) -> Steps[dict[str, Any]]:
        self._session.require_current()
        self._check_alone(len(self._running))
        return (yield from self._session.commit_with(operation("POST", path)))

    def _begin(self, name: str) -> Steps[tuple[bool, bytes]]:
        """Whether the step has to run, and then its id, or else its result."""
        reply = yield from self._post(named("steps", name))
        if must_run := reply["status"] == NOT_STORED:
            self._running.append(name)
        return must_run, body_of(reply)

    def _finish(self, name: str, model: Any, result: object) -> Steps[bytes]:
        data = Codec().encode(model, result, is_strict=True)
        self._check_alone(len(self._running) - 1)
        yield from self._session.commit_with(operation("PUT", named("steps", name), data))
        return data

    def _undo(self) -> Steps[None]:
        """The job may catch the error of a step, and must not commit half of its changes then."""
        if self._session.failure or self._session.is_waiting:
            return
        with suppress(FunkError):
            if len(self._running) == 1:
                yield from self._session.end("rollback")
            else:
                self._check_alone(len(self._running) - 1)

    def _result(self, step: str, model: Any) -> Steps[Any]:
        self._session.require_current()
        [data] = yield from self._session.read(named("steps", step))
        return None if data is None else load(model, data)

    def _before_wait(self) -> Steps[None]:
        """The callbacks of `after_commit` may use the entity, which they cannot once the job waits."""
        if self._session.has_callbacks:
            self._check_alone(len(self._running))
            yield from self._session.end("commit")

    def _wait(self, resource: str, name: str, model: Any, timeout: float | timedelta | None) -> Steps[Any]:
        reply = yield from self._post(named(resource, name) + ("" if timeout is None else f"?{_after(timeout)}"))
        if reply["status"] == WAITING:
            self._session.is_waiting = True
            raise Suspended
        return None if reply["status"] == TIMED_OUT else load(model, body_of(reply))


class Job(BaseJob, Entity):
    """What the handler of a job gets. It starts again from its first line after an error, a crash or a wait, and skips the stored steps.

    Each step, wait and sleep has a name of its own, and commits the open transaction.
    """

    def step(self, name: str, action: Callable[[str], T], model: Any = Any) -> T:
        """Runs `action(id)` and stores its result, or returns the stored one. Give the result's `model` unless it is plain JSON.

        An action that fails or is cut off runs again with the same id: pass that to the outside service as an idempotency key.
        What it changes in the entity is committed with its result, exactly once.
        """
        must_run, data = self._session.run(self._begin(name))
        if must_run:
            try:
                data = self._session.run(self._finish(name, model, action(data.decode())))
            except BaseException:
                self._session.run(self._undo())
                raise
            finally:
                self._running.remove(name)
        result: T = load(model, data)
        return result

    def update_once(self, name: str, change: Callable[[Any], T], model: Any = Any) -> T:
        """A step that calls `change(value)` with the entity's value."""
        return self.step(name, lambda _: change(self.get()), model)

    @overload
    def result(self, step: str, model: type[T]) -> T | None: ...
    @overload
    def result(self, step: str, model: Any = Any) -> Any: ...
    def result(self, step: str, model: Any = Any) -> Any:
        """The stored result of a step, or None. It runs nothing, and locks the key as any read does."""
        return self._session.run(self._result(step, model))

    @overload
    def wait_for(self, name: str, model: type[T], *, timeout: float | timedelta | None = None) -> T | None: ...
    @overload
    def wait_for(self, name: str, model: Any = Any, *, timeout: float | timedelta | None = None) -> Any: ...
    def wait_for(self, name: str, model: Any = Any, *, timeout: float | timedelta | None = None) -> Any:
        """The signal of this name, or None if `timeout` has passed first. It counts from the first attempt that gets here.

        If the job has to wait, this ends the attempt with an exception that `except Exception` does not catch. `finally` blocks run.
        """
        self._session.run(self._before_wait())
        return self._session.run(self._wait("waits", name, model, timeout))

    def sleep(self, name: str, duration: float | timedelta) -> None:
        """Waits in the same way, for a time alone. A number is in seconds."""
        self._session.run(self._before_wait())
        self._session.run(self._wait("sleeps", name, None, duration))


class AsyncJob(BaseJob, AsyncEntity):
    """A `Job` whose steps and waits are awaited. An action may be `async`."""

    @overload
    async def step(self, name: str, action: Callable[[str], Awaitable[T]], model: Any = Any) -> T: ...
    @overload
    async def step(self, name: str, action: Callable[[str], T], model: Any = Any) -> T: ...
    async def step(self, name: str, action: Callable[[str], Any], model: Any = Any) -> Any:
        """See `Job.step`."""
        must_run, data = await self._session.arun(self._begin(name))
        if must_run:
            try:
                data = await self._session.arun(self._finish(name, model, await _resolved(action(data.decode()))))
            except BaseException:
                await self._session.arun(self._undo())
                raise
            finally:
                self._running.remove(name)
        return load(model, data)

    @overload
    async def update_once(self, name: str, change: Callable[[Any], Awaitable[T]], model: Any = Any) -> T: ...
    @overload
    async def update_once(self, name: str, change: Callable[[Any], T], model: Any = Any) -> T: ...
    async def update_once(self, name: str, change: Callable[[Any], Any], model: Any = Any) -> Any:
        """See `Job.update_once`."""

        async def action(_: str) -> Any:
            return await _resolved(change(await self.get()))

        return await self.step(name, action, model)

    @overload
    async def result(self, step: str, model: type[T]) -> T | None: ...
    @overload
    async def result(self, step: str, model: Any = Any) -> Any: ...
    async def result(self, step: str, model: Any = Any) -> Any:
        return await self._session.arun(self._result(step, model))

    @overload
    async def wait_for(self, name: str, model: type[T], *, timeout: float | timedelta | None = None) -> T | None: ...
    @overload
    async def wait_for(self, name: str, model: Any = Any, *, timeout: float | timedelta | None = None) -> Any: ...
    async def wait_for(self, name: str, model: Any = Any, *, timeout: float | timedelta | None = None) -> Any:
        """See `Job.wait_for`."""
        await self._session.arun(self._before_wait())
        return await self._session.arun(self._wait("waits", name, model, timeout))

    async def sleep(self, name: str, duration: float | timedelta) -> None:
        await self._session.arun(self._before_wait())
        await self._session.arun(self._wait("sleeps", name, None, duration))


async def _resolved(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result
