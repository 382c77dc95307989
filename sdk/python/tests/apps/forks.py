"""Jobs that leave steps unawaited, raise unusual errors, or act outside their steps. The kinds have no `strict_jobs`."""

import asyncio
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from funk_cluster import AsyncEntity, AsyncJob, Call, Job, Kind

plain = Kind("plain", dict[str, int])
# Its values may be reverted, so a write needs to know the stored version.
reverted = Kind("reverted", dict[str, int], version=2, migrate=lambda _, old: old, revert=lambda new: new)
seats = Kind("seat", dict[str, int])
KINDS = [plain, reverted, seats]
# What has run, whether it was committed or not, by key.
runs: defaultdict[str, list[str]] = defaultdict(list)
pool = ThreadPoolExecutor()


@dataclass
class Add(Call[int]):
    name: str


@dataclass
class Runs(Call[list[str]]):
    pass


@plain.on(Add)
@reverted.on(Add)
async def add(entity: AsyncEntity[dict[str, int]], message: Add) -> int:
    counts = await entity.get()
    counts[message.name] = counts.get(message.name, 0) + 1
    return counts[message.name]


@plain.on(Runs)
async def tell_runs(entity: AsyncEntity[dict[str, int]], _: Runs) -> list[str]:
    return runs[entity.key]


def ship(key: str, item: str, _: str) -> None:
    """The first try of `tea` fails."""
    runs[key].append(item)
    if item == "tea" and runs[key].count(item) == 1:
        raise ConnectionError("the carrier is down")


@plain.job("tasks")
async def tasks(job: AsyncJob, how: str) -> None:
    async def pack_and_ship(item: str) -> None:
        await job.step(f"pack-{item}", str)
        await asyncio.sleep(0.05)
        await job.step(item, partial(ship, job.key, item))

    async def ship_all() -> None:
        await asyncio.gather(*map(pack_and_ship, ["figs", "tea"]))

    def in_action(_: str) -> None:
        for item in ("figs", "tea"):
            asyncio.create_task(job.step(item, partial(ship, job.key, item)))

    match how:
        case "task":
            for item in ("figs", "tea"):
                asyncio.create_task(pack_and_ship(item))
        case "gather":
            asyncio.gather(*map(pack_and_ship, ["figs", "tea"]))
        case "nested":
            asyncio.create_task(ship_all())
        case "action":
            await job.step("outer", in_action)
        case "observed":
            await asyncio.gather(*map(pack_and_ship, ["figs", "tea"]), return_exceptions=True)


@plain.job("threads")
def threads(job: Job, how: str) -> None:
    for item in ("figs", "tea"):
        future = pool.submit(job.step, item, partial(ship, job.key, item))
        if how == "observed":
            future.exception()


@plain.job("forgotten")
async def forgotten(job: AsyncJob) -> None:
    job.sleep("pause", 3600)  # type: ignore[unused-coroutine]


async def await_cancelled(_: str = "") -> None:
    shared: asyncio.Future[None] = asyncio.Future()
    shared.cancel()
    await shared


@plain.job("raise-task")
async def raise_task(job: AsyncJob, what: str) -> None:
    async def action(_: str) -> None:
        runs[job.key].append(what)
        if what.startswith("SystemExit"):
            sys.exit(2)
        await await_cancelled()

    await job.step("pay", action, attempts=2, backoff=0, timeout=3600 if what.endswith("timed") else None)


@plain.job("raise-thread")
def raise_thread(job: Job, what: str) -> None:
    def action(_: str) -> None:
        runs[job.key].append(what)
        raise {"TimeoutError": TimeoutError, "CancelledError": asyncio.CancelledError, "SystemExit": SystemExit}[what]

    job.step("pay", action, attempts=2, backoff=0)


@plain.job("cancelled")
async def cancelled(_: AsyncJob) -> None:
    await await_cancelled()


@plain.job("exhausted-iterator")
def exhausted_iterator(_: Job) -> None:
    next(iter(()))


@plain.job("group")
async def group(job: AsyncJob) -> None:
    errors = await asyncio.gather(job.step("a", lambda _: 1 // 0), job.step("b", partial(ship, job.key, "tea")), return_exceptions=True)
    raise BaseExceptionGroup("parcels", [error for error in errors if isinstance(error, BaseException)])


@plain.job("outside")
async def outside(job: AsyncJob[dict[str, int]]) -> None:
    other = f"{job.key}-other"
    (await job.get())["changed"] = (await job.get()).get("changed", 0) + 1
    job.send(plain, other, Add("sent"))
    reply = await job.call(plain, other, Add("called"))
    for name in ("first", "second"):
        await job.sleep(name, 0.3)
    job.send(plain, other, Add("last"))
    job.set_result(reply)


@plain.job("overwrite")
@reverted.job("overwrite")
def overwrite(job: Job[dict[str, int]]) -> None:
    """A call changes the entity during the step."""
    counts = job.get()
    runs[job.key].append("read")
    job.step("pack", lambda _: job.call(job._session.kinds[job._session.kind_name], job.key, Add("meanwhile")))
    job.set({**counts, "packed": 1})
    job.commit()
    runs[job.key].append("went on")


@plain.job("reread")
@reverted.job("reread")
def reread(job: Job[dict[str, int]]) -> None:
    """It stores an outdated copy, and then changes the field that a call has changed."""
    counts = job.get()
    job.step("pack", lambda _: job.call(job._session.kinds[job._session.kind_name], job.key, Add("meanwhile")))
    job.set({**counts, "packed": 1})
    job.get()["meanwhile"] += 1


@seats.job("book")
async def book(job: AsyncJob[dict[str, int]]) -> None:
    await job.step("reserve", lambda _: runs[job.key].append("reserve"))
    await job.wait_for("pay")


@seats.on_job_failed
async def release(job: AsyncJob[dict[str, int]], _: str) -> None:
    if await job.begun("reserve"):
        await job.step("release", lambda _: runs[job.key].append("release"))
