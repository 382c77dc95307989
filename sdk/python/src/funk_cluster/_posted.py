"""Runs the registered handler of a timer, message, job or call that the proxy has posted, and derives the terms that it asks for."""

import asyncio
import dataclasses
import functools
import inspect
import json
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from pydantic import BaseModel, ValidationError

from ._attempt import MAX_RESULT_BYTES, Attempt
from ._caller import caller_of
from ._codec import Codec, load
from ._endpoints import endpoints_of
from ._entity import AsyncEntity, Entity
from ._errors import GiveUp, describe
from ._job import AsyncJob, Job
from ._kind import Handler, Kind
from ._messages import Envelope, declared_reply, pack_reply
from ._rejections import NOTICE, Rejected, is_final, open_notice, own_error
from ._routes import routes_of
from ._runs import function_of, plain_name
from ._session import Session
from ._spans import Span, span_of_work
from ._steps import newer_version
from ._tasks import in_thread, logger
from ._typing import signature_of
from ._unread import UNREAD, take_next
from ._wire import EXCUSED, FunkError, unescape

PATH = "/.funk"


@dataclass
class Reply:
    status: int
    body: bytes = b""
    added: dict[str, str] = field(default_factory=dict)

    @property
    def headers(self) -> list[tuple[str, str]]:
        kind = "application/json" if self.status < 400 else "text/plain; charset=utf-8"
        content = {} if self.status == 204 else {"content-type": kind, "content-length": str(len(self.body))}
        return [*(content | self.added).items()]


STOPPED = Reply(EXCUSED, b"the job was stopped")
# In seconds: how long an attempt waits for the steps of one that was stopped. A thread cannot be cancelled, and may hang.
MAX_OVERLAP_WAIT = 30

# The latest attempt of each job in this process, by kind, key and name. Running steps keep it alive.
_attempts: weakref.WeakValueDictionary[tuple[str, str, str], Attempt] = weakref.WeakValueDictionary()


def declared_routes(app: object, path: str, header: Callable[[str], str]) -> Reply | None:
    """The response if this is the request of `funk dev` or `funk routes`, which has no state."""
    if path != PATH or caller_of(header) != "routes":
        return None
    return Reply(200, json.dumps({"routes": routes_of(endpoints_of(app))}).encode())


def is_posted(session: Session, path: str) -> bool:
    """Whether the SDK responds by itself. With --timer, --inbox or --job, the work of all kinds arrives at those paths."""
    if path == PATH:
        return True
    if session.caller not in ("timer", "message", "job") or not session.kind:
        return False
    return any(session.caller == ("message" if work in ("rejection", "signal") else work) for work, _ in session.kind._handlers)


async def handle(session: Session, header: Callable[[str], str], body: bytes) -> Reply:
    if session.caller not in ("timer", "message", "job", "call", "index"):
        return Reply(403, b"this path is reserved for the proxy")
    try:
        reply = await _run(session, header, body)
        # The proxy takes no success from here without this header, so it cannot be lost unnoticed.
        added = {"funk-changes": "[]"}
        if not session.is_waiting:
            added |= await session.arun(session.flush(is_last=True, may_use_header=True))
        return Reply(200 if reply else 204, reply, added)
    except Rejected as error:
        return Reply(error.status, error.message.encode(errors="replace"), {"funk-rejected": "true"})
    except Exception as error:
        is_rejection = isinstance(error, FunkError) and session.caller == "call" and 400 <= error.status < 500
        if not (is_rejection or session.is_interrupted_by(error)):
            logger.exception("the handler of a %s for the kind %s failed", session.caller, session.kind_name)
        if session.caller == "job" and session.is_unreadable(error):
            return Reply(EXCUSED, f"this program cannot read what is stored: {error}".encode(errors="replace"))
        if isinstance(error, FunkError):
            added = {"content-type": "application/json"} if error.is_json and session.caller == "call" else {}
            return Reply(error.status if 400 <= error.status < 600 else 500, error.message.encode(errors="replace"), added)
        # This becomes the reason of its failure, and reaches no client.
        if session.caller == "job":
            return Reply(500, describe(error).encode(errors="replace"))
        return Reply(500, f"the handler raised {type(error).__name__}; see the program's log".encode())
    finally:
        session.close()


async def _run(session: Session, header: Callable[[str], str], body: bytes) -> bytes:
    """Returns the body of the response."""
    if not (kind := session.kind):
        raise FunkError(EXCUSED if session.caller == "job" else 500, f"the program has no kind {session.kind_name}; add it to `kinds`")
    if session.caller == "index":
        await session.arun(session.write_terms())
    elif session.caller == "job":
        await _run_job(session, kind, header, body)
    elif session.caller == "timer":
        name = header("funk-timer")
        with _span(session, header, f"timer {name.partition(':')[0]}", {"funk.timer": name}):
            handler = kind._handler("timer", name)
            await _invoke(handler, AsyncEntity(session), Entity(session), _suffix(handler, name))
    else:
        envelope = Envelope(body)
        with _span(session, header, f"{session.caller} {envelope.type}", {"funk.message": str(envelope.type)}):
            if envelope.type != UNREAD or session.caller != "message":
                return await _run_message(session, kind, envelope)
            await _hand_back(session, kind, envelope.open(Any)["job"])
    return b""


def _span(session: Session, header: Callable[[str], str], name: str, own: dict[str, str]) -> Span:
    key = header("funk-key-hash") or session.key.encode(errors="replace").decode()
    return span_of_work(name, header, {"funk.kind": session.kind_name, "funk.key": key, "funk.attempt": session.attempt, **own})


async def _hand_back(session: Session, kind: Kind, job: str) -> None:
    # During a rollout the message waits for the program that has sent the signal.
    if not (handler := kind._on_unread):
        raise FunkError(500, f"{kind} has no handler for unread signals; register one with `.on_unread`")
    if signal := await session.arun(take_next(session, job)):
        await _invoke(handler, AsyncEntity(session), Entity(session), [signal])


async def _run_message(session: Session, kind: Kind, envelope: Envelope) -> bytes:
    """Runs the handler of a message, of a call, or of the notice of a rejection."""
    if envelope.type == NOTICE:
        envelope, rejection = open_notice(envelope)
        handler = kind._handler("rejection", str(envelope.type))
        arguments = [envelope.open(kind._rejections[envelope.type]), rejection]
    else:
        handler = kind._handler("message", str(envelope.type))
        arguments = [envelope.open(kind._messages[envelope.type])]
    try:
        result = await _invoke(handler, AsyncEntity(session), Entity(session), arguments)
    except Exception as error:
        # What follows from a failure of the state is no verdict on the message.
        if session.failure or session.is_unreadable(error) or not (own := own_error(error)):
            raise
        # Nor is a callee's error: the handler's earlier calls have taken effect.
        is_rejected = session.caller == "message" and is_final(own.status) and not own.is_handled
        raise (Rejected if is_rejected else FunkError)(own.status, own.message, is_json=own.is_json) from error
    return pack_reply(result, declared_reply(kind._messages[envelope.type])) if session.caller == "call" else b""


async def _run_job(session: Session, kind: Kind, header: Callable[[str], str], body: bytes) -> None:
    name, failure = header("funk-job"), unescape(header("funk-failure"))
    try:
        own = kind._handler("job", name)
    except FunkError as error:
        raise FunkError(EXCUSED, error.message) from None
    version, marks_steps = kind._job_options(name)
    # Only the handler of a failure needs marks (rule W18).
    marks_steps = bool(failure) or (marks_steps and kind._on_job_failed is not None)
    first_version = await _first_version(session, header("funk-job-version"), version)
    if not (handler := kind._on_job_failed if failure else own):
        return
    if earlier := _attempts.get((kind.name, session.key, name)):
        with suppress(TimeoutError):
            await asyncio.wait_for(earlier.drained(), MAX_OVERLAP_WAIT)
    attempt = _attempts[kind.name, session.key, name] = Attempt(session, version, marks_steps=marks_steps)
    if header("funk-replay"):
        await attempt.load_replay()
    is_run = bool(header("funk-run"))

    def argument() -> Any:
        with session.reading():
            return load(function_of(own).argument, body) if is_run else None

    async def call() -> None:
        job = session, name, attempt, first_version, argument
        if failure:
            await _invoke(handler, AsyncJob(*job), Job(*job), [failure])
            return
        arguments = _argument(own, argument, has_begun=bool(header("funk-job-version"))) if is_run else _suffix_of_job(own, name)
        result = await _invoke(own, AsyncJob(*job), Job(*job), arguments)
        if not (attempt.has_result or attempt.error or session.is_waiting):
            _store_result(session, attempt, name, own, result, is_run)

    names = {"funk.job": plain_name(name)} | ({"funk.run": name} if is_run else {})
    with _span(session, header, f"{'compensation' if failure else 'job'} {name.partition(':')[0]}", names) as span:
        attempt.span = span
        try:
            await attempt.run(call(), may_give_up=not failure)
        finally:
            span.error = attempt.error
            is_stopped = session.cancelled.is_set() or (isinstance(attempt.error, FunkError) and attempt.error is session.failure and attempt.error.status in (409, 410))
            span.outcome = "waiting" if session.is_waiting else "stopped" if is_stopped else None


def _argument(handler: Handler, read: Callable[[], Any], has_begun: bool) -> list[Any]:
    """A job that has begun could read its argument once, so it waits for a program that can."""
    try:
        return [read()] if _takes_suffix(handler) else []
    except ValidationError as error:
        if has_begun:
            raise
        reason = describe(error)
    raise GiveUp(f"its argument cannot be read: {reason}")


def _suffix_of_job(handler: Handler, name: str) -> list[Any]:
    """A handler that needs a model would fail for the suffix in each attempt."""
    model = None
    if _takes_suffix(handler):
        with suppress(TypeError):
            model = function_of(handler).argument
    if isinstance(model, type) and (dataclasses.is_dataclass(model) or issubclass(model, BaseModel)):
        raise GiveUp(f"the job {name} takes a {model.__name__}, which start_job cannot give; start it with the kind's `run` or `start`")
    return _suffix(handler, name)


def _store_result(session: Session, attempt: Attempt, name: str, handler: Handler, result: object, is_run: bool) -> None:
    if is_run:
        # The proxy stores `null` by itself, unless a step has set a result. So None is only checked.
        data = attempt.encode(name, function_of(handler).result, result)
        if result is not None:
            session.write("PUT", "/result", data)
    elif result is not None:
        # Nobody may be waiting for this result, so it must not end the job.
        try:
            data = Codec().encode(type(result), result, is_strict=True)
            if len(data) > MAX_RESULT_BYTES:
                raise ValueError(f"it has {len(data)} bytes")
        except Exception as error:
            logger.warning("what the job %s has returned is not stored as its result: %s", name, describe(error))
        else:
            session.write("PUT", "/result", data)


async def _first_version(session: Session, stored: str, version: int) -> int:
    """The version under which the job began. Without a stored one it begins now."""
    begun = int(stored or 1)
    if begun > version:
        raise newer_version("the job began under", begun, version)
    # The owner allows new steps in a replay only if it knows of the higher version (rule W26).
    if version > begun:
        await session.arun(session.declare_version(version))
    return begun if stored else version


def _suffix(handler: Handler, name: str) -> list[Any]:
    return [name.partition(":")[2]] * _takes_suffix(handler)


async def _invoke(handler: Handler, if_async: AsyncEntity, if_sync: Entity, arguments: list[Any]) -> Any:
    if inspect.iscoroutinefunction(handler):
        return await handler(if_async, *arguments)
    result = await in_thread(handler, if_sync, *arguments)
    # Its work would count as done.
    if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError(f"{handler!r} returned a {type(result).__name__}; make it and its decorators `async def`, without `yield`")
    return result


@functools.cache
def _takes_suffix(handler: Callable[..., Any]) -> bool:
    return len(signature_of(handler).parameters) > 1
