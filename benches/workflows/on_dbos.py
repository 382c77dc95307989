"""The workflow of run.py, with DBOS."""

import os
from collections import Counter

import uvicorn
from dbos import DBOS, SetWorkflowID
from fastapi import FastAPI

# In seconds, for the queue and for its results. The default of 1 would delay each step. Neither 0.05 nor `DBOS.wake_queue` was faster.
POLL_INTERVAL = 0.2
counts: Counter[str] = Counter()


async def act(number: int) -> int:
    counts["actions"] += 1
    return number


async def add_up() -> int:
    return sum([await step(number) for number in range(1, 6)])


async def add_up_in_queue() -> int:
    total = 0
    for number in range(1, 6):
        handle = await queue.enqueue_async(step, number)
        total += await handle.get_result(polling_interval_sec=POLL_INTERVAL)
    return total


async def child(number: int) -> int:
    return int(await step(number))


async def parent(count: int) -> int:
    handles = [await children.enqueue_async(workflows["child"], number) for number in range(count)]
    return sum([await handle.get_result(polling_interval_sec=POLL_INTERVAL) for handle in handles])


async def run_children(key: str, count: int) -> int:
    with SetWorkflowID(key):
        return int(await workflows["parent"](count))


async def run(key: str, job: str = "short") -> int:
    with SetWorkflowID(key):
        if job == "queued":
            # The workflow keeps its place for all five steps.
            handle = await queue.enqueue_async(workflows["short"])
            return int(await handle.get_result(polling_interval_sec=POLL_INTERVAL))
        return int(await workflows[job]())


DBOS(config={"name": "flows", "system_database_url": os.environ["DATABASE_URL"], "executor_id": os.environ["PORT"], "enable_otlp": False, "log_level": "WARNING"})
step, workflows = DBOS.step()(act), {"short": DBOS.workflow()(add_up), "limited": DBOS.workflow()(add_up_in_queue)}
workflows |= {"child": DBOS.workflow()(child), "parent": DBOS.workflow()(parent)}
DBOS.launch()
# Its polling would slow down the workflows that do not use it.
if "HAS_QUEUE" in os.environ:
    queue = DBOS.register_queue("provider", global_concurrency=100, polling_interval_sec=POLL_INTERVAL)
if "HAS_CHILDREN" in os.environ:
    children = DBOS.register_queue("children", polling_interval_sec=POLL_INTERVAL)
app = FastAPI()
app.post("/flows/{key}/children")(run_children)
app.post("/flows/{key}/run")(run)
app.get("/actions")(lambda: counts["actions"])
uvicorn.run(app, host="127.0.0.1", port=int(os.environ["PORT"]), log_level="warning")
