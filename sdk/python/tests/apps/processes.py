"""A kind with indexes and one with steps. Each job that has steps is there as a task and as a thread."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field

from funk_cluster import AsyncEntity, AsyncJob, Entity, GiveUp, Job, Kind


@dataclass
class Ticket:
    owner: str = ""
    price: float = 0
    tags: list[str] = field(default_factory=list)


@dataclass
class Hold:
    id: str


@dataclass
class Count:
    owner: str


@dataclass
class AskRuns:
    pass


tickets = Kind("ticket", Ticket, version=2, migrate=lambda _, data: {"owner": data["name"]})
by_price = tickets.index("price", lambda ticket: [(ticket.owner, ticket.price)])
by_tag = tickets.index("tag", lambda ticket: ticket.tags, version=3)
flows = Kind("flow", list[str])
KINDS = [tickets, flows]
# What has run, whether it was committed or not, by key.
runs: dict[str, list[str]] = {}


@tickets.on(Count)
async def count(_: AsyncEntity, message: Count) -> int:
    return len((await by_price.find(prefix=(message.owner,))).entries)


def reserve(job: Job | AsyncJob, id: str) -> Hold:
    runs.setdefault(job.key, []).append(id)
    job.log("notes", str).append(f"reserved in attempt {job.attempt}")
    if job.attempt == 1:
        raise ConnectionError
    return Hold(id)


def report(job: Job | AsyncJob, hold: Hold, paid: Hold | None) -> None:
    assert runs[job.key] == [hold.id] * 2
    job.log("notes", str).append(f"got {paid} in attempt {job.attempt}")


@flows.job("task")
async def task(job: AsyncJob, timeout: str) -> None:
    hold = await job.step("reserve", lambda id: reserve(job, id), Hold)
    await job.update_once("count", lambda value: value.append("once"))
    # This read sends a write ahead of the wait.
    job.map("rows", int).put("a", 1)
    await job.get()
    await job.sleep("pause", 0.05)
    report(job, hold, await job.wait_for("payment", Hold, timeout=float(timeout)))


@flows.job("thread")
def thread(job: Job, timeout: str) -> None:
    hold = job.step("reserve", lambda id: reserve(job, id), Hold)
    job.update_once("count", lambda value: value.append("once"))
    job.sleep("pause", 0.05)
    report(job, hold, job.wait_for("payment", Hold, timeout=float(timeout)))


@flows.job("careless-task")
async def careless_task(job: AsyncJob, how: str) -> None:
    await job.step("begin", lambda _: job.log("notes", str).append("begun"))
    try:
        async with asyncio.TaskGroup() as group:
            waiting = group.create_task(job.wait_for("go"))
        outcome = waiting.result()
    except Exception:
        raise GiveUp("took the wait for an error") from None
    except BaseException:
        runs[job.key] = ["waits"]
        if how == "return":
            return
        outcome = "nothing"
    await job.step("end", lambda _: job.log("notes", str).append(outcome))


@flows.job("careless-thread")
def careless_thread(job: Job, how: str) -> None:
    job.step("begin", lambda _: job.log("notes", str).append("begun"))
    try:
        outcome = job.wait_for("go")
    except Exception:
        outcome = "an error"
    except BaseException:
        runs[job.key] = ["waits"]
        if how == "return":
            return
        raise GiveUp("took the wait for an error") from None
    job.log("notes", str).append(outcome)


@flows.on(AskRuns)
async def tell_runs(flow: AsyncEntity, _: AskRuns) -> list[str]:
    return runs.get(flow.key, [])


@flows.job("doomed")
async def doomed(job: AsyncJob, how: str) -> None:
    await job.step("reserve", Hold, Hold)

    async def slowly(id: str) -> str:
        await asyncio.sleep(0.01)
        return id

    def fail(value: list[str]) -> None:
        value.append("half")
        job.log("notes", str).append("half")
        raise GiveUp("sold out: 100%") if how == "give-up" else ConnectionError(f"attempt {job.attempt}")

    if how == "caught":
        with suppress(ConnectionError):
            await job.update_once("fail", fail)
        assert len(set(await asyncio.gather(job.step("a", slowly), job.step("b", slowly)))) == 2
        raise GiveUp("went on")
    if how == "twice":
        await job.step("reserve", Hold, Hold)
    if how == "untyped":
        await job.step("untyped", Hold)
    if how == "give-up":
        async with asyncio.TaskGroup() as group:
            group.create_task(job.update_once("fail", fail))
    await job.update_once("fail", fail)


@flows.on_job_failed
def compensate(job: Job, reason: str) -> None:
    assert (type(job.result("reserve", Hold)), job.result("fail")) == (Hold, None)
    job.sleep("before-release", 0.01)
    job.step("release", lambda _: job.log("notes", str).append(f"{job.name}: {reason}"))


@flows.timer("tick")
def tick(flow: Entity) -> None:
    (ticks := flow.get()).append("tick")
    if len(ticks) == 2 and flow.attempt == 1:
        raise ConnectionError
    flow.log("notes", str).append(f"attempt {flow.attempt}")
    if len(ticks) == 3:
        flow.cancel_timer("tick")


@flows.on(Hold)
async def second_try(flow: AsyncEntity, hold: Hold) -> None:
    if flow.attempt == 1:
        raise ConnectionError
    flow.log("notes", str).append(f"attempt {flow.attempt}: {await flow.signal_job('task', 'payment', hold)}")


@flows.job("branches")
def branches(job: Job) -> None:
    """Threads that record their steps, a step that loses a race, and one that backs off for a day."""
    is_decided = threading.Event()

    def branch(name: str) -> None:
        job.step(name, lambda _: runs.setdefault(job.key, []).append(name))
        job.update_once(f"record-{name}", lambda value: value.append(name))

    with ThreadPoolExecutor() as pool:
        list(pool.map(branch, "abc"))
    winner = job.race("race", steps={"slow": lambda _: is_decided.wait(), "quick": (Hold, Hold)})
    is_decided.set()
    assert winner and isinstance(winner.value, Hold)
    with suppress(ZeroDivisionError):
        job.step("divide", lambda _: 1 / 0, attempts=2, backoff=86_400)
    job.sleep("week", 7 * 86_400)
    job.set_result(Hold("".join([*sorted(job.get() + runs[job.key]), winner.name])))


@flows.timer("planned")
def planned(flow: Entity) -> None:
    flow.log("notes", str).append(f"{flow.planned_time:%f}")
    flow.cancel_timer("planned")


@flows.job("cancelling")
async def cancelling(job: AsyncJob) -> None:
    """Steps that a timeout and a task group cancel, nested steps, and a branch that is slow to reach its step."""
    seen = runs.setdefault(job.key, [])

    async def hang(name: str) -> None:
        seen.append(name)
        if name == "card":
            timeout.reschedule(0)
        await asyncio.Future()

    async def fail() -> None:
        while "hotel" not in seen:
            await asyncio.sleep(0.01)
        raise ConnectionError

    async def slowly() -> None:
        await asyncio.sleep(0.05)
        await job.step("signal", lambda _: job.signal_job("cancelling", "go", True))

    with suppress(TimeoutError):
        async with asyncio.timeout(0.2 if seen else None) as timeout:
            await job.step("card", lambda _: hang("card"))
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(job.step("hotel", lambda _: hang("hotel")))
            group.create_task(job.step("flight", lambda _: fail()))
    except* ConnectionError:
        await job.step("undo", lambda _: seen.append("undo"))
    await job.step("outer", lambda _: job.sleep("pause", 0.3))
    await asyncio.gather(job.wait_for("go"), slowly())
    job.set_result(seen)


@flows.job("replayed")
async def replayed(job: AsyncJob) -> None:
    async def send(_: str) -> None:
        for number in (1, 2):
            await job.send_event("replayed", "item", number)

    # The outcome after a read of the job's own code would take a request.
    await job.step("send", send)
    has_waited = asyncio.Event()
    asyncio.get_running_loop().call_soon(has_waited.set)
    # It fills a page by itself.
    large = await job.step("large", lambda _: b"\xff" * 300_000, bytes)
    outcomes = [large[-1], await job.update_once("small", lambda _: "é"), await job.wait_for("late", timeout=0), await job.next_event("item")]
    await job.step("reserve", Hold, Hold)
    seen = f"{has_waited.is_set()} {outcomes}"
    job.log("notes", str).append(seen)
    await job.step("commits", lambda _: None)
    if job.attempt == 1:
        raise ConnectionError
    await job.rollback()
    job.log("notes", str).append(f"event {await job.next_event('item')}")
    job.log("notes", str).append(seen)
    await job.commit()
    await job.step("small", lambda _: None)
