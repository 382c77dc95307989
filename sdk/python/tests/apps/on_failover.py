"""An entity with a sleeping job and a timer, for the helpers of the fixture."""

from typing import Annotated

from fastapi import FastAPI
from funk_cluster import AsyncJob, Kind
from funk_cluster.fastapi import AsyncEntity, install

DAY = 86_400

alarms = Kind("alarm", int)
app = FastAPI()
install(app, [alarms])
Alarm = Annotated[AsyncEntity[int], alarms.keyed_by("id")]


@alarms.job("snooze")
async def snooze(job: AsyncJob[int]) -> None:
    for name in ("first", "second"):
        await job.sleep(name, DAY)


@alarms.timer("ring")
async def ring(alarm: AsyncEntity[int]) -> None:
    alarm.set(await alarm.get() + 1)


@app.post("/alarms/{id}")
async def set_alarm(alarm: Alarm) -> None:
    alarm.start_job("snooze")
    alarm.set_timer("ring", after=DAY)


@app.get("/alarms/{id}")
async def rings(alarm: Alarm) -> int:
    return await alarm.get()
