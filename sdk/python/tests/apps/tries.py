"""Strict kinds whose jobs control the tries of their steps. Most jobs are there as a task and as a thread."""

import asyncio
import threading
from collections import defaultdict
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, NoReturn

from funk_cluster import AsyncJob, Entity, FunkError, GiveUp, Job, Kind, Step, StepConflict, StepTimeout, UnreadSignal, _permits

DAY = 86_400
# A loaded machine must not let a permit expire.
_permits.PERMIT_LIFETIME = DAY

trials = Kind("trial", int, strict_jobs=True)
# Only this one has handlers of failures and of unread signals.
guarded = Kind("guarded", int, strict_jobs=True)
KINDS = [trials, guarded]
# What has run, whether it was committed or not, by key.
runs: defaultdict[str, list[Any]] = defaultdict(list)


@dataclass
class Busy(Exception):
    details: str


def note(entity: Entity | AsyncJob, text: str) -> None:
    entity.log("notes", str).append(text)


def fail(error: Exception) -> NoReturn:
    raise error


def credit(job: Job | AsyncJob, name: str) -> int:
    """Fails twice."""
    note(job, f"{name} {job.try_number}")
    job.after_commit(partial(note, job, f"after {name} {job.try_number}"))
    return job.try_number if job.try_number == 3 else fail(Busy(name))


@trials.job("credit-task")
async def credit_task(job: AsyncJob[int]) -> None:
    rows = job.map("rows", int)

    async def action(name: str, _: str) -> int:
        rows.put(name, (await rows.get(name) or 0) + 1)
        await asyncio.sleep(0)
        return credit(job, name)

    async def branch(name: str) -> int:
        number = await job.step(name, partial(action, name), backoff=0.01)
        await job.update_once(f"add-{name}", lambda total: job.set(total + number))
        return number

    job.set_result([await asyncio.gather(*map(branch, "ab")), await rows.range(), await job.get()])


@trials.job("credit-thread")
def credit_thread(job: Job[int]) -> None:
    rows = job.map("rows", int)

    def action(name: str, _: str) -> int:
        rows.put(name, (rows.get(name) or 0) + 1)
        return credit(job, name)

    def branch(name: str) -> int:
        number = job.step(name, partial(action, name), backoff=0.01)
        job.update_once(f"add-{name}", lambda total: job.set(total + number))
        return number

    with ThreadPoolExecutor() as pool:
        job.set_result([list(pool.map(branch, "ab")), rows.range(), job.get()])


@trials.job("pool")
def helpers_in_a_pool(job: Job[int], how: str) -> None:
    """The threads of a pool have no context. The attempt ends right after the step, which discards what that has not committed."""

    def assist() -> None:
        note(job, f"help {len(runs[job.key])}")
        if how == "read":
            job.set(job.get() + 1)

    def action(_: str) -> None:
        runs[job.key].append("try")
        with ThreadPoolExecutor() as pool:
            pool.submit(assist).result()
        if len(runs[job.key]) == 1:
            raise ConnectionError

    job.step("work", action, backoff=0)
    if "failed" not in runs[job.key]:
        runs[job.key].append("failed")
        raise ConnectionError
    job.set_result(job.get())


@trials.job("nested")
def nested_update(job: Job[int]) -> None:
    def outer(_: str) -> int:
        job.update_once("inner", lambda total: job.set(total + 1))
        return credit(job, "outer")

    with suppress(Busy):
        job.step("outer", outer)
    job.set_result(job.get())


@trials.job("conflict")
async def conflict(job: AsyncJob[int]) -> None:
    has_read, has_changed = asyncio.Event(), asyncio.Event()

    async def slow(_: str) -> None:
        job.set(await job.get() + 1)
        job.after_commit(lambda: runs[job.key].append("committed"))
        has_read.set()
        await has_changed.wait()

    def retry(error: Exception, number: int) -> float:
        runs[job.key].append([isinstance(error, StepConflict), number])
        return 0

    async def quick() -> None:
        await has_read.wait()
        await job.update_once("quick", lambda total: job.set(total + 10))
        has_changed.set()

    await asyncio.gather(job.step("slow", slow, retry=retry), quick())
    job.set_result([await job.get(), *runs[job.key]])


def write_late(job: Job | AsyncJob) -> str:
    try:
        note(job, "late")
    except FunkError as error:
        return error.message
    return "written"


@trials.job("hang-task")
async def hang_task(job: AsyncJob[int]) -> None:
    """Steps that have locked the entity, and ignore their cancellation or lose a race."""
    late: asyncio.Queue[str] = asyncio.Queue()

    async def hang(_: str) -> None:
        note(job, "begun")
        await job.get()
        await asyncio.Future()

    async def ignore(id: str) -> None:
        with suppress(asyncio.CancelledError):
            await hang(id)
        late.put_nowait(write_late(job))

    with suppress(StepTimeout):
        await job.step("timeout", ignore, timeout=0.05)
    message = await job.step("late", lambda _: late.get())
    job.set_result([message, await job.race("race", steps={"loser": hang}, timeout=0.2)])


@trials.job("hang-thread")
def hang_thread(job: Job[int]) -> None:
    late: Future[str] = Future()

    def hang(_: str) -> None:
        with suppress(FunkError):
            note(job, "begun")
            job.get()
        job.cancelled.wait()

    def ignore(id: str) -> None:
        hang(id)
        late.set_result(write_late(job))

    with suppress(StepTimeout):
        job.step("timeout", ignore, timeout=0.05)
    message = job.step("late", lambda _: late.result())
    job.set_result([message, job.race("race", steps={"loser": hang}, timeout=0.2)])


def racing_steps(job: Job | AsyncJob) -> dict[str, Step]:
    return {
        "patient": Step(lambda _: fail(Busy("closed")), backoff=DAY),
        "eager": Step(lambda _: credit(job, "eager"), int, backoff=DAY, retry=lambda *_: timedelta(milliseconds=10), timeout=DAY),
    }


@trials.job("race-task")
async def race_task(job: AsyncJob[int]) -> None:
    winner = await job.race("race", steps=racing_steps(job))
    job.set_result(winner and [winner.name, winner.value])


@trials.job("race-thread")
def race_thread(job: Job[int]) -> None:
    winner = job.race("race", steps=racing_steps(job))
    job.set_result(winner and [winner.name, winner.value])


@trials.job("tie-task")
async def tie_task(job: AsyncJob[int]) -> None:
    both = asyncio.Barrier(2)

    async def action(name: str, _: str) -> None:
        note(job, name)
        await both.wait()

    winner = await job.race("race", steps={name: partial(action, name) for name in "ab"})
    job.set_result(winner and winner.name)


@trials.job("tie-thread")
def tie_thread(job: Job[int]) -> None:
    both = threading.Barrier(2)

    def action(name: str, _: str) -> None:
        note(job, name)
        both.wait()

    winner = job.race("race", steps={name: partial(action, name) for name in "ab"})
    job.set_result(winner and winner.name)


@trials.job("beside")
def beside_a_running_step(job: Job[int]) -> None:
    """The attempt cannot end, so only the proxy can say that a retry is due or that a signal has come."""
    has_begun, is_over = threading.Event(), threading.Event()

    def long(_: str) -> None:
        has_begun.set()
        is_over.wait()

    with ThreadPoolExecutor() as pool:
        pool.submit(job.step, "long", long)
        has_begun.wait()
        try:
            job.step("flaky", lambda _: credit(job, "flaky"), backoff=0.01)
            job.set_result(job.wait_for("go"))
        finally:
            is_over.set()


@trials.job("classify")
def classify(job: Job[int]) -> None:
    def retry(error: Exception, number: int) -> bool:
        runs[job.key].append([len(error.details), number] if isinstance(error, Busy) else None)
        return number < 2

    try:
        job.step("call", lambda _: fail(Busy("x" * 10_000)), retry=retry, attempts=5, backoff=0)
    except Busy as error:
        try:
            runs[job.key].append(error.details)
        except RuntimeError as dropped:
            job.set_result([*runs[job.key], str(dropped)])


@trials.job("unmarked", mark_steps=False)
async def unmarked(job: AsyncJob[int]) -> None:
    """Records for each try whether it has needed a request. The first attempt ends with the error of a step that has needed none."""
    long_name = "x" * 128

    async def step(name: str, **options: Any) -> None:
        has_waited = asyncio.Event()
        asyncio.get_running_loop().call_soon(has_waited.set)

        def action(id: str) -> None:
            runs[job.key].append([name[:7], has_waited.is_set(), job.try_number, id])
            note(job, name[:7])
            if name == long_name and job.try_number == 1:
                raise ConnectionError

        await job.step(name, action, **options)

    await step("first")
    await step("second", limit=None, timeout=None, attempts=None)
    await step(long_name)
    await step("options", timeout=DAY)
    note(job, "own")
    await step("changed")
    job.set_result([runs[job.key], await job.begun("never") is not None])


@trials.job("ship")
@guarded.job("ship")
@guarded.job("give-up")
async def charge_and_ship(job: AsyncJob[int]) -> None:
    """Only the third try of shipping succeeds."""

    def run(name: str, id: str) -> None:
        runs[job.key].append([name, job.try_number, id])
        if name == "ship" and job.try_number < 3:
            raise GiveUp("no carrier") if job.name == "give-up" else ConnectionError

    for name in ("charge", "ship"):
        await job.step(name, partial(run, name), attempts=2, backoff=0)
    job.set_result(runs[job.key])


@trials.job("parent")
def parent(job: Job[int]) -> None:
    job.update_once("start", lambda _: job.start_job("ship"))
    job.set_result(len(job.wait_for_job("child", trials, job.key, "ship")))


@trials.job("unstorable")
def unstorable(job: Job[int]) -> None:
    job.step("charge", lambda _: runs[job.key].append("charge"))
    job.step("ship", lambda _: None if job.get() else object())
    job.set_result(runs[job.key])


@guarded.on_job_failed
def keep(job: Job[int], _: str) -> None:
    job.keep_steps()


@trials.job("deaf")
@guarded.job("deaf")
async def deaf(job: AsyncJob[int]) -> None:
    await job.wait_for("go")


@guarded.on_unread
def take_back(entity: Entity[int], signal: UnreadSignal) -> None:
    note(entity, f"{signal.job} {signal.name} {signal.value!r}")
