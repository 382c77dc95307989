"""Runs the programs of ../scenario.py with the Python SDK, and logs the events of ../history.py. It also runs on the SDK of the last release."""

import asyncio
import inspect
import itertools
import json
import os
import re
import time
from builtins import ExceptionGroup
from collections.abc import Awaitable, Callable, Coroutine
from concurrent import futures
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import funk_cluster
import uvicorn
from funk_cluster import AsyncEntity, AsyncJob, GiveUp, Job, Kind
from funk_cluster.asgi import FunkMiddleware, entity
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider

Json = dict[str, Any]

FOLDER, RELEASE = Path(os.environ["SHARED"]), int(os.environ["RELEASE"])
TOKEN = re.compile(r"\d+-\d+")
# In seconds.
BACKOFF, MAX_BACKOFF, DELAY, POLL_INTERVAL = 0.02, 0.5, 0.1, 0.05

log = os.open(FOLDER / "events", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
# Unlike a generator, this can be shared by threads.
tokens = map(f"{os.getpid()}-{{}}".format, itertools.count())
banks, helpers = Kind("bank", list[str]), Kind("helper")


class Declined(Exception):
    def __init__(self, token: str) -> None:
        super().__init__(token)
        # No stored copy can have this.
        self.private: Callable[[], bool] = lambda: True


@dataclass
class Credit:
    text: str


@dataclass
class Statement:
    pass


async def credit(bank: AsyncEntity, message: Credit) -> None:
    bank.set([*await bank.get(), message.text])


async def statement(bank: AsyncEntity, _: Statement) -> list[str]:
    return list(await bank.get())


async def ready(value: Any) -> Any:
    """The result of a method of either `Job` or `AsyncJob`."""
    return await value if inspect.isawaitable(value) else value


def complete(work: Coroutine[Any, Any, Any]) -> Any:
    """Runs the interpreter's code for a `def` job, where it never suspends."""
    try:
        work.send(None)
    except StopIteration as end:
        return end.value
    raise RuntimeError("a `def` job has awaited something")


def note(flow: AsyncEntity, sort: str, **fields: object) -> None:
    os.write(log, f"\n{json.dumps({'key': flow.key, 'type': sort, 'time': time.time(), **fields})}\n".encode())


class Spans(SpanProcessor):  # type: ignore[misc]
    def on_end(self, span: ReadableSpan) -> None:
        if "funk.step" in (attributes := dict(span.attributes or {})):
            os.write(log, f"\n{json.dumps({'key': attributes['funk.key'], 'type': 'span', 'time': time.time(), 'attributes': attributes})}\n".encode())


def record(flow: AsyncEntity, sort: str, entry: str | None = None, **fields: object) -> str:
    """Logs an event, and appends it to the ledger."""
    entry = entry or next(tokens)
    note(flow, sort, entry=entry, **fields)
    flow.log("ledger", str).append(entry)
    return entry


async def load(flow: AsyncEntity, row: str | None) -> dict[str, int]:
    """Reads a counter: that in a row, or else the entity's value. It is the sum of two fields."""
    stored = await ready(flow.map("rows", dict[str, int]).get(row) if row else flow.get())
    return {"adds": 0, "rewrites": 0, **(stored or {})}


def store(flow: AsyncEntity, row: str | None, counter: dict[str, int]) -> None:
    if row:
        flow.map("rows", dict[str, int]).put(row, counter)
    else:
        flow.set(counter)


async def increment(flow: AsyncEntity, row: str | None = None) -> int:
    counter = await load(flow, row)
    store(flow, row, counter | {"adds": counter["adds"] + 1})
    return sum(counter.values())


def count_run(*names: str) -> int:
    """How often any process has called this with these names before."""
    with open(FOLDER / " ".join(names), "ab", buffering=0) as file:
        file.write(b".")
        return file.tell() - 1


def program_of(flow: AsyncEntity) -> Json:
    return dict(json.loads((FOLDER / f"{flow.key}.json").read_bytes())[RELEASE - 1])


def job_of(flow: AsyncEntity) -> str:
    return str(program_of(flow)["variant"])


def policy(attempts: int | None) -> Json:
    return {"backoff": BACKOFF, "max_backoff": MAX_BACKOFF} | ({"attempts": attempts} if attempts else {})


def limit_of(fields: Json, key: str | None) -> object:
    limit = funk_cluster.Limit(**fields | ({"rate": tuple(fields["rate"])} if "rate" in fields else {}))
    return limit.key(key) if key else limit


def describe(error: Exception) -> Json:
    try:
        is_original = isinstance(error, Declined) and error.private() is True
    except Exception:
        is_original = False
    text = str(error) if isinstance(error, Declined | GiveUp) else repr(error)
    if token := TOKEN.search(f"{text} {error.__cause__!r}"):
        text = token[0]
    if isinstance(error, funk_cluster.StepTimeout | funk_cluster.StepConflict):
        text = "timeout" if isinstance(error, funk_cluster.StepTimeout) else "conflict"
    return {"error": text, "gives_up": isinstance(error, GiveUp), "is_original": is_original, "class": type(error).__name__}


def members(error: BaseException) -> list[BaseException]:
    return [each for member in error.exceptions for each in members(member)] if isinstance(error, ExceptionGroup) else [error]


class Attempt:
    """An attempt of an `async` job."""

    cancellation: type[BaseException] = asyncio.CancelledError

    def __init__(self, job: Any) -> None:
        self.job, self.program, self.scope = job, program_of(job), ""
        token = next(tokens)
        self.note, self.record = partial(note, job, attempt=token), partial(record, job, attempt=token)
        # The operation that has raised each error.
        self.raised = dict[BaseException, str]()
        self.unawaited = list[asyncio.Task[Any]]()

    def action(self, function: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., Any]:
        return function

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def hang(self) -> None:
        await asyncio.Event().wait()

    async def gather(self, branches: list[list[Json]]) -> list[BaseException | None]:
        return await asyncio.gather(*map(self.block, branches), return_exceptions=True)

    async def detach(self, step: Json) -> None:
        self.note("call", operation=step)
        self.unawaited.append(asyncio.create_task(self.job.step(step["name"], partial(self.act, step), **self.options(step))))

    async def run(self, reason: str | None = None) -> None:
        job, is_failure = self.job, reason is not None
        self.note("start", release=RELEASE, version=job.version)
        if is_failure:
            self.note("begun", reason=reason, run=await job.result("open"), ids={name: await job.begun(name) for name in self.program["steps"]})
            if self.program["foreign"]:
                return
        self.scope = await ready(job.update_once("open-failure" if is_failure else "open", lambda _: self.record("open", is_failure=is_failure)))
        self.note("scope", scope=self.scope)
        try:
            await self.block(self.program["failed" if is_failure else "job"])
        except Exception as error:
            for member in members(error):
                self.note("raise", name=self.raised.get(member), gives_up=isinstance(member, GiveUp))
            raise
        if is_failure and self.program["keeps"]:
            await job.keep_steps()
        self.record("return")

    async def block(self, operations: list[Json]) -> None:
        for operation in operations:
            match operation["op"]:
                case "give_up":
                    raise GiveUp("the program gives up")
                case "fail":
                    if not count_run(self.scope, operation["name"]):
                        raise RuntimeError("the program fails")
                case "branch":
                    await self.block(operation.get("otherwise" if await self.read(operation) % 2 else "body", []))
                case "while":
                    while (count := await self.read(operation)) < len(operation["rounds"]):
                        await self.block(operation["rounds"][count])
                case "for":
                    for block in operation["rounds"][await self.read(operation) :]:
                        await self.block(block)
                case "catch":
                    await self.catch(operation)
                case "parallel":
                    await self.parallel(operation)
                case "effect":
                    await self.effect(operation)
                case "rewrite":
                    await self.rewrite(operation)
                case "step" if operation.get("unawaited"):
                    await self.detach(operation)
                case _:
                    if not await self.call(operation):
                        await self.block(operation.get("otherwise", []))

    def row(self, operation: Json) -> str | None:
        return f"{self.scope} {operation['row']}" if "row" in operation else None

    async def copy(self, operation: Json) -> dict[str, int]:
        counter = await load(self.job, self.row(operation))
        self.note("read", name=operation["name"], row=operation.get("row"), value=sum(counter.values()))
        return counter

    async def read(self, operation: Json) -> int:
        return sum((await self.copy(operation)).values())

    async def rewrite(self, operation: Json) -> None:
        row, counter = self.row(operation), await self.copy(operation)
        await self.block(operation["body"])
        store(self.job, row, counter | {"rewrites": counter["rewrites"] + 1})
        self.record("effect", operation=operation, count=None)
        if "again" in operation:
            await self.block(operation["again"])
            store(self.job, row, counter | {"rewrites": counter["rewrites"] + 2})
            self.record("effect", operation=operation | {"name": f"{operation['name']}-again"}, count=None)

    def is_catchable(self, error: BaseException) -> bool:
        return all(member in self.raised and not isinstance(member, GiveUp) for member in members(error))

    async def parallel(self, operation: Json) -> None:
        errors: list[Any] = [*filter(None, await self.gather(operation["branches"]))]
        if errors and operation.get("group") and all(map(self.is_catchable, errors)):
            raise ExceptionGroup("branches have failed", errors)
        # What ends the attempt comes before the errors of steps.
        for error in sorted(errors, key=lambda error: isinstance(error, Exception)):
            raise error

    async def effect(self, operation: Json) -> None:
        job, credit = self.job, Credit(f"{self.scope} {operation['name']}")
        match operation["how"]:
            case "write":
                self.record("effect", operation=operation)
            case "commit":
                self.note("effect", operation=operation)
                job.send(banks, job.key, credit)
                await ready(job.commit())
                self.note("done", name=operation["name"])
            case "add":
                self.record("effect", operation=operation, count=await increment(job, self.row(operation)))
                if operation.get("commits"):
                    await ready(job.commit())
                    self.note("done", name=operation["name"])
            case "send":
                self.note("effect", operation=operation)
                job.send(banks, job.key, credit)
            case "call":
                self.note("effect", operation=operation)
                await ready(job.call(banks, job.key, credit))
                self.note("done", name=operation["name"])

    async def catch(self, operation: Json) -> None:
        try:
            return await self.block(operation["body"])
        except Exception as error:
            if not self.is_catchable(error):
                raise
            if operation.get("raises"):
                await self.block(operation["handler"])
                raise
        await self.block(operation["handler"])

    async def call(self, operation: Json) -> bool:
        """Returns False after a timeout."""
        name = operation["name"]
        self.note("call", operation=operation)
        try:
            winner, value = await self.perform(operation)
        except Exception as error:
            self.raised[error] = name
            self.note("outcome", name=name, **describe(error))
            raise
        self.note("outcome", name=name, winner=winner if value else None, value=value)
        return value is not None

    async def perform(self, operation: Json) -> tuple[str, str | None]:
        job, name, timeout = self.job, operation["name"], operation.get("timeout")
        match operation["op"]:
            case "step":
                return name, await ready(job.step(name, self.action(partial(self.act, operation)), **self.options(operation)))
            case "update":
                return name, await ready(job.update_once(name, self.action(lambda _: self.act(operation, None))))
            case "restart":
                return name, await ready(job.update_once(name, lambda _: self.restart()))
            case "child":
                try:
                    return name, await ready(job.run(name, *self.task(operation), timeout=operation.get("deadline")))
                except funk_cluster.JobFailed:
                    return name, "failed"
            case "sleep":
                return name, await ready(job.sleep(name, timeout))
            case "wait":
                return name, await ready(job.wait_for(name, timeout=timeout))
            case "event":
                return name, await ready(job.next_event(name, timeout=timeout))
        steps = {step["name"]: self.racer(step) for step in operation["steps"]}
        steps |= {child["name"]: job.child(*self.task(child)) for child in operation.get("children", [])}
        winner = await ready(job.race(name, signals=operation["signals"], events=operation["events"], steps=steps, timeout=timeout))
        return (winner.name, winner.value) if winner else (name, None)

    def task(self, child: Json) -> tuple[Kind, str, str, Json]:
        return helpers, self.job.key, "help", child | {"scope": self.scope}

    def racer(self, step: Json) -> object:
        return funk_cluster.Step(self.action(partial(self.act, step)), **self.options(step))

    def options(self, step: Json) -> Json:
        options = policy(step["attempts"]) if "attempts" in step else {}
        options |= {"timeout": step["timeout"]} if "timeout" in step else {}
        options |= {"retry": lambda _, number: number < step["retry"] and BACKOFF} if "retry" in step else {}
        if "limit" in step:
            options["limit"] = limit_of(step["limit"], step.get("key"))
        return options | ({"migrate": lambda version, old: f"{old}<{version}"} if "migrate" in step else {})

    def restart(self) -> str:
        if not count_run(self.job.key, "restart"):
            self.record("restart")
            self.job.start_job(job_of(self.job), **policy(self.program["attempts"]))
        return "done"

    async def act(self, step: Json, id: str | None) -> str:
        job, token, plans = self.job, next(tokens), step["tries"]
        trace.get_current_span().set_attribute("token", token)
        self.note("try", name=step["name"], token=token, id=id, number=job.try_number if id else None)
        *effects, how = plans[min(count_run(self.scope, step["name"]), len(plans) - 1)].split()
        for effect in effects:
            match effect:
                case "write":
                    self.record("write", token=token)
                case "add":
                    self.record("write", token=token, count=await increment(job))
                case "commit":
                    self.note("commit", token=token)
                    await ready(job.commit())
                    self.note("committed", token=token)
                case "delay":
                    await self.pause(DELAY)
                case "hold":
                    self.note("hold", token=token)
                    while not (FOLDER / token).exists():
                        await self.pause(POLL_INTERVAL)
        self.note("end", token=token, how=how)
        if how == "hang":
            await self.hang()
        if how != "return":
            raise {"give_up": GiveUp, "time_out": TimeoutError, "cancel": self.cancellation}.get(how, Declined)(token)
        return token


class BlockingAttempt(Attempt):
    """An attempt of a plain `def` job. Its branches are threads."""

    cancellation = futures.CancelledError

    def action(self, function: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., Any]:
        return lambda argument: complete(function(argument))

    async def pause(self, seconds: float) -> None:
        time.sleep(seconds)

    async def hang(self) -> None:
        self.job.cancelled.wait()

    async def gather(self, branches: list[list[Json]]) -> list[BaseException | None]:
        with futures.ThreadPoolExecutor(len(branches)) as pool:
            return [future.exception() for future in [pool.submit(complete, self.block(branch)) for branch in branches]]

    async def detach(self, step: Json) -> None:
        """Nothing tells the SDK of a thread that has yet to call its step, so the job waits for it."""
        await self.call(step)


async def obey(flow: AsyncEntity, command: str, value: str) -> object:
    job, (verb, _, name) = job_of(flow), command.partition(" ")
    match verb:
        case "start" | "ensure":
            return (flow.start_job if verb == "start" else flow.ensure_job)(job, **policy(program_of(flow)["attempts"]))
        case "signal" | "event":
            return await (flow.signal_job if verb == "signal" else flow.send_event)(job, name, value)
        case "abort":
            return flow.abort_job(job, "an order has aborted it")
        case "cancel":
            return flow.cancel_job(job)
        case "expire":
            return flow.set_expiry(after=0)
        case "persist":
            return flow.cancel_expiry()
        case "resume":
            return await flow.resume_job(job)
    return [value for _, value in await flow.take_unread_signals(job)]


async def credits_of(flow: AsyncEntity) -> list[str] | None:
    try:
        return await flow.call(banks, flow.key, Statement()) if program_of(flow)["has_bank"] else []
    except funk_cluster.FunkError:
        return None


async def serve(scope: Json, receive: Callable[[], Awaitable[Json]], send: Callable[[Json], Awaitable[None]]) -> None:
    body, has_more = b"", True
    while has_more:
        message = await receive()
        body, has_more = body + message.get("body", b""), message.get("more_body", False)
    flow, commands, entry = entity(scope), json.loads(body), next(tokens)
    has_job = await flow.has_job(job_of(flow))
    ledger = [each.value for each in await flow.log("ledger", str).read(limit=1000)]
    count = {"count": await increment(flow)} if commands else {}
    replies = [await obey(flow, command, f"{entry}.{index}") for index, command in enumerate(commands)]
    record(flow, "order", entry, do=commands, replies=replies, has_job=has_job, release=RELEASE, credits=await credits_of(flow), **count)
    reply = json.dumps([*ledger, entry]).encode()
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(reply))]})
    await send({"type": "http.response.body", "body": reply})


async def run_job(job: AsyncJob) -> None:
    await Attempt(job).run()


def run_blocking_job(job: Job) -> None:
    complete(BlockingAttempt(job).run())


async def run_child(job: AsyncJob, argument: Json) -> str:
    token: str = await job.step("token", lambda _: next(tokens))
    note(job, "child", scope=argument["scope"], name=argument["name"], token=token)
    if "timeout" in argument:
        await job.sleep("pause", argument["timeout"])
    if argument.get("end") in ("give_up", "keep"):
        raise GiveUp(argument["end"])
    if argument.get("end") == "hang":
        await job.wait_for("nothing")
    return token


async def undo_child(job: AsyncJob, reason: str) -> None:
    if reason == "keep":
        await job.keep_steps()
    else:
        note(job, "undone", token=await job.result("token"))


async def compensate(job: AsyncJob, reason: str) -> None:
    await Attempt(job).run(reason)


async def hand_back(flow: AsyncEntity, signal: Any) -> None:
    record(flow, "unread", value=signal.value)


def kind(name: str, is_strict: bool = False, handles_failures: bool = False, handles_unread: bool = False, mark_steps: bool = True) -> Kind:
    flows = Kind(name, dict[str, int], strict_jobs=is_strict)
    flows.job("work", version=RELEASE, mark_steps=mark_steps)(run_job)
    flows.job("unversioned", mark_steps=mark_steps)(run_job)
    flows.job("threads", version=RELEASE, mark_steps=mark_steps)(run_blocking_job)
    if handles_failures:
        flows.on_job_failed(compensate)
    if handles_unread:
        flows.on_unread(hand_back)
    return flows


if "SPANS" in os.environ:
    trace.set_tracer_provider(provider := TracerProvider())
    provider.add_span_processor(Spans())
banks.on(Credit)(credit)
banks.on(Statement)(statement)
helpers.job("help")(run_child)
helpers.on_job_failed(undo_child)
kinds = [
    banks,
    helpers,
    kind("plain"),
    kind("strict", is_strict=True),
    kind("compensated", handles_failures=True),
    kind("complete", is_strict=True, handles_failures=True, handles_unread=True),
    kind("unmarked", handles_failures=True, mark_steps=False),
]
uvicorn.run(FunkMiddleware(serve, kinds), port=int(os.environ["PORT"]), log_level="warning", lifespan="off", ws="none")
