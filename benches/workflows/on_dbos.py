"""The workflow of run.py, with DBOS."""

import os
from collections import Counter

import uvicorn
from dbos import DBOS, SetWorkflowID
from fastapi import FastAPI

counts: Counter[str] = Counter()


async def act(number: int) -> int:
    counts["actions"] += 1
    return number


async def add_up() -> int:
    return sum([await step(number) for number in range(1, 6)])


async def run(key: str) -> int:
    with SetWorkflowID(key):
        return int(await workflow())


DBOS(config={"name": "flows", "system_database_url": os.environ["DATABASE_URL"], "executor_id": os.environ["PORT"], "enable_otlp": False, "log_level": "WARNING"})
step, workflow = DBOS.step()(act), DBOS.workflow()(add_up)
DBOS.launch()
app = FastAPI()
app.post("/flows/{key}/run")(run)
app.get("/actions")(lambda: counts["actions"])
uvicorn.run(app, host="127.0.0.1", port=int(os.environ["PORT"]), log_level="warning")
