"""The jobs of testing/suites/programs/workflow_scenarios.py."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import Annotated, Any, TypeVar

import uvicorn
from fastapi import FastAPI
from fastapi.responses import PlainTextResponse
from funk_cluster import AsyncJob, GiveUp, JobFailed, Kind
from funk_cluster.fastapi import AsyncEntity, install

T = TypeVar("T")
MOMENT, DAY = 0.05, 86_400

flows = Kind("flow", list[str])
app = FastAPI(default_response_class=PlainTextResponse)
install(app, [flows])


class Declined(Exception):
    def __init__(self, *, status: int) -> None:
        super().__init__(f"declined with {status}")
        self.status = status


async def outside(job: AsyncJob, name: str, id: str = "-") -> str:
    reader, writer = await asyncio.open_connection("127.0.0.1", os.environ["OUTSIDE"])
    with closing(writer):
        writer.write(f"GET /{job.key}/{name}/{id} HTTP/1.0\r\n\r\n".encode())
        if (status := int((await reader.read()).split()[1])) != 200:
            raise Declined(status=status)
    return name


async def marked(job: AsyncJob, operation: Awaitable[T]) -> T:
    """Lets the test crash the nodes after a commit."""
    result = await operation
    await outside(job, "point")
    return result


async def call(job: AsyncJob, name: str, **retries: Any) -> str:
    return await marked(job, job.step(name, lambda id: outside(job, name, id), **retries))


async def is_old(job: AsyncJob) -> bool:
    try:
        return not await outside(job, "old")
    except Declined:
        return True


def scenario(handler: Callable[[AsyncJob], Awaitable[None]]) -> None:
    @flows.job(handler.__name__.replace("_", "-"))
    async def run(job: AsyncJob) -> None:
        await outside(job, "point")
        await handler(job)


@scenario
async def billing(job: AsyncJob) -> None:
    for round, grace in enumerate([MOMENT, DAY]):
        try:
            await call(job, f"card-{round}", attempts=2, backoff=MOMENT)
            break
        except Declined:
            await call(job, f"remind-{round}")
        if await marked(job, job.race(f"grace-{round}", signals=["paid"], timeout=grace)):
            break
    else:
        raise GiveUp("unpaid")
    await call(job, "receipt")
    job.set_result(f"paid in round {round}")


@scenario
async def agent(job: AsyncJob) -> None:
    async def use(tool: str) -> None:
        output = await job.step(tool, lambda id: outside(job, tool, id), attempts=5, backoff=MOMENT)
        await marked(job, job.update_once(f"record-{tool}", lambda outputs: outputs.append(output)))

    await call(job, "plan")
    await asyncio.gather(*map(use, ["search", "read", "flaky"]))
    await call(job, "ask")
    decision = await marked(job, job.race("decision", signals=["approve", "reject"], timeout=DAY))
    if decision and decision.name == "approve":
        await call(job, "act")
    job.set_result(",".join(sorted(await job.get())) + ".")


@scenario
async def caught(job: AsyncJob) -> None:
    try:
        await call(job, "card")
    except Declined as error:
        assert error.status == 402
        await call(job, "backup")
    await marked(job, job.sleep("pause", MOMENT))
    await call(job, "receipt")


@scenario
async def retried(job: AsyncJob) -> None:
    try:
        await call(job, "flaky")
    except Declined:
        await marked(job, job.sleep("backoff", MOMENT))
        await call(job, "flaky")
    await job.sleep("pause", MOMENT)
    await call(job, "receipt")


@scenario
async def two_errors(job: AsyncJob) -> None:
    async def fail(delay: float) -> None:
        await asyncio.sleep(delay)
        raise ValueError(delay)

    try:
        await asyncio.gather(job.step("slow", lambda _: fail(6 * MOMENT)), job.step("quick", lambda _: fail(0)))
    except ValueError as first:
        await marked(job, job.step(f"after-{first}", lambda id: outside(job, "fallback", id)))
    await marked(job, job.sleep("pause", 8 * MOMENT))


@scenario
async def unstorable(job: AsyncJob) -> None:
    async def pay(id: str) -> str:
        return await outside(job, "paid", id) * 200_000

    try:
        await job.step("paid", pay)
    except Exception:
        await call(job, "backup")


@scenario
async def progress(job: AsyncJob) -> None:
    for name in [f"flaky-{number}" for number in range(4)]:
        await job.step(name, lambda id: outside(job, name, id))


@scenario
async def exhausted(job: AsyncJob) -> None:
    await call(job, "card", attempts=3, backoff=MOMENT)


@scenario
async def unreadable(job: AsyncJob) -> None:
    await job.step("paid", lambda id: outside(job, "paid", id))
    if await is_old(job):
        await job.result("paid", int)
        await call(job, "wrong")
    await call(job, "receipt")


@scenario
async def two_waits(job: AsyncJob) -> None:
    if await is_old(job):
        await asyncio.gather(job.wait_for("approve"), job.wait_for("approve"), return_exceptions=True)
        await call(job, "wrong")
    await job.wait_for("approve", timeout=0)
    await call(job, "receipt")


@scenario
async def decision(job: AsyncJob) -> None:
    await call(job, "ask")
    winner = await marked(job, job.race("decision", signals=["approve", "reject"], timeout=DAY))
    assert winner
    await call(job, winner.value)
    await marked(job, job.wait_for("go"))
    await call(job, f"final-{winner.name}")


@scenario
async def deadline(job: AsyncJob) -> None:
    if not await marked(job, job.race("first", steps={"hang": lambda id: outside(job, "hang", id)}, timeout=MOMENT)):
        await call(job, "timeout")
    winner = await marked(job, job.race("second", signals=["stop"], steps={"quick": lambda id: outside(job, "quick", id)}))
    await job.sleep("pause", MOMENT)
    await call(job, f"won-{winner and winner.value}")


@scenario
async def beside(job: AsyncJob) -> None:
    async def notify() -> None:
        for name in ("ask", "remind"):
            await job.step(name, lambda id: outside(job, name, id))

    await marked(job, asyncio.gather(job.wait_for("go"), notify()))
    await call(job, "receipt")


@scenario
async def stream(job: AsyncJob) -> None:
    for _ in range(2):
        if (event := await marked(job, job.next_event("item"))) == "end":
            return
        await call(job, event)
    job.start_job("stream")


@scenario
async def aborted(job: AsyncJob) -> None:
    await call(job, "reserve")
    await call(job, "ship")


@flows.on_job_failed
async def compensate(job: AsyncJob, _: str) -> None:
    await outside(job, "point")
    for step in ("ship", "reserve"):
        if id := await job.begun(step):
            await marked(job, job.step(f"undo-{step}", lambda _: outside(job, f"undo-{step}", id)))


@scenario
async def parent(job: AsyncJob) -> None:
    await marked(job, job.update_once("start", lambda _: job.start_job("child")))
    await call(job, f"got-{await marked(job, job.wait_for_job('join', flows, job.key, 'child', int))}")


@scenario
async def child(job: AsyncJob) -> None:
    await call(job, "child")
    job.set_result(7)


@app.get("/flows/{key}/{job}/result/-")
async def result(key: str, job: str) -> str:
    try:
        return await flows.job_result(key, job, str, timeout=5) or "no result"
    except JobFailed as error:
        return str(error)
    except TimeoutError:
        return "running"


@app.post("/flows/{key}/{job}/{verb}/{name}")
async def order(flow: Annotated[AsyncEntity, flows.keyed_by("key")], job: str, verb: str, name: str) -> str:
    reply = True
    match verb:
        case "start":
            flow.start_job(job, attempts=int(name), backoff=MOMENT, max_backoff=MOMENT)
        case "ensure":
            flow.ensure_job(job)
        case "abort":
            flow.abort_job(job, "no longer wanted")
        case "has":
            reply = await flow.has_job(job)
        case "signal":
            reply = await flow.signal_job(job, name, name)
        case "event":
            reply = await flow.send_event(job, "item", name)
        case _:
            return ",".join(value for _, value in await flow.take_unread_signals(job))
    return str(reply).lower()


if __name__ == "__main__":
    uvicorn.run(app, port=int(os.environ["PORT"]), log_level="warning")
