"""The workflows of run.py, with the Python SDK."""

import asyncio
import os
import uuid
from collections import Counter
from functools import partial
from typing import Annotated

import uvicorn
from fastapi import FastAPI
from funk_cluster import AsyncJob, Kind, Limit
from funk_cluster.fastapi import AsyncEntity, install

flows, marked = Kind("flow", int), Kind("marked")
# DBOS has the same number.
provider = Limit("provider", concurrency=100)
counts: Counter[str] = Counter()
# The request that waits for each job to get an event. It is in this process, because it has the job's key.
wakers: dict[str, asyncio.Future[list[int]]] = {}


async def act(number: int, _id: str) -> int:
    counts["actions"] += 1
    return number


async def add_up(job: AsyncJob, steps: int, limit: Limit | None = None) -> int:
    return sum([await job.step(f"add-{number}", partial(act, number), limit=limit) for number in range(1, steps + 1)])


async def short(job: AsyncJob) -> int:
    return await add_up(job, 5)


async def limited(job: AsyncJob) -> int:
    return await add_up(job, 5, provider)


async def child(job: AsyncJob, number: int) -> int:
    return int(await job.step("act", partial(act, number)))


async def parent(job: AsyncJob, count: int) -> int:
    return sum(await asyncio.gather(*(job.run(f"child-{number}", flows, f"{job.key}-{number}", "child", number) for number in range(count))))


async def compensate(_job: AsyncJob, _reason: str) -> None:
    """A kind with this handler has marks."""


async def long(job: AsyncJob, steps: str) -> None:
    counts["attempts"] += 1
    attempt, total = counts["attempts"], await add_up(job, int(steps))
    while True:
        if waker := wakers.pop(await job.next_event("wake"), None):
            waker.set_result([total, attempt])


async def run(key: str, job: str = "short") -> int:
    return int(await (marked if job == "marked" else flows).run(key, job, timeout=120))


async def run_children(key: str, count: int) -> int:
    return int(await flows.run(key, "parent", count, timeout=600))


async def wake(flow: Annotated[AsyncEntity, flows.keyed_by("key")]) -> list[int]:
    job, event = f"long:{flow.key}", str(uuid.uuid4())
    woken = wakers[event] = asyncio.Future()
    flow.ensure_job(job)
    await flow.send_event(job, "wake", event)
    await flow.commit()
    return await woken


for handler in short, limited, child, parent, long:
    flows.job(handler.__name__)(handler)
marked.job("marked")(short)
marked.on_job_failed(compensate)
app = FastAPI()
install(app, [flows, marked])
app.post("/flows/{key}/run")(run)
app.post("/flows/{key}/children")(run_children)
app.post("/flows/{key}/wake")(wake)
app.get("/actions")(lambda: counts["actions"])
uvicorn.run(app, host="127.0.0.1", port=int(os.environ["PORT"]), log_level="warning")
