"""Jobs whose steps have limits. Each entity has limits of its own, which are named by its key."""

import asyncio
import threading
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import partial

from funk_cluster import AsyncJob, Job, Kind, Limit, Step, StepTimeout

DAY = 86_400

queues = Kind("queue", int, strict_jobs=True)
KINDS = [queues]
# What has run, whether it was committed or not, by key.
runs: defaultdict[str, list[str]] = defaultdict(list)
# By key: whether a job has the place of the limit, and whether the job `next` has had it since.
is_held: defaultdict[str, asyncio.Event] = defaultdict(asyncio.Event)
has_run: defaultdict[str, asyncio.Event] = defaultdict(asyncio.Event)


def single(job: Job | AsyncJob) -> Limit:
    return Limit(job.key, concurrency=1)


class Gauge:
    """Records how many actions run at once. No action ends before `expected` have, so the peak is at least that."""

    def __init__(self, expected: int) -> None:
        self._expected, self._changed, self._running = expected, threading.Condition(), Counter[int]()
        self.peak = self.peak_per_key = 0

    def run(self, key: int, _: str) -> None:
        with self._changed:
            self._running[key] += 1
            self.peak, self.peak_per_key = max(self.peak, self._running.total()), max(self.peak_per_key, self._running[key])
            self._changed.notify_all()
            self._changed.wait_for(lambda: self.peak >= self._expected)
            # A step that ignored its limit would begin meanwhile.
            self._changed.wait_for(lambda: self.peak > self._expected, 0.05)
            self._running[key] -= 1


gauges: defaultdict[str, Gauge] = defaultdict(lambda: Gauge(3))
# Without `per_key`, the first three steps would run at once.
KEYS = [0, 0, 0, 0, 1, 1, 1, 1]


@queues.job("bounded-thread")
def bounded_thread(job: Job[int]) -> None:
    limit, gauge = Limit(job.key, concurrency=3, per_key=2), gauges[job.key]
    with ThreadPoolExecutor(len(KEYS)) as pool:
        list(pool.map(lambda number, key: job.step(f"step-{number}", partial(gauge.run, key), limit=limit.key(key)), range(len(KEYS)), KEYS))
    job.set_result([gauge.peak, gauge.peak_per_key])


@queues.job("bounded-task")
async def bounded_task(job: AsyncJob[int]) -> None:
    limit, gauge = Limit(job.key, concurrency=3, per_key=2), gauges[job.key]

    async def branch(number: int, key: int) -> None:
        await job.step(f"step-{number}", lambda id: asyncio.to_thread(gauge.run, key, id), limit=limit.key(b"\xff&%d" % key))

    await asyncio.gather(*map(branch, range(len(KEYS)), KEYS))
    job.set_result([gauge.peak, gauge.peak_per_key])


@queues.job("many")
async def many(job: AsyncJob[int]) -> None:
    """It has more steps than an entity can queue."""
    limit = Limit(job.key, concurrency=20)
    await asyncio.gather(*(job.step(f"step-{number}", runs[job.key].append, limit=limit) for number in range(70)))
    job.set_result([len(runs[job.key]), len({*runs[job.key]})])


@queues.job("late", mark_steps=False)
def late(job: Job[int]) -> None:
    """The plain step yields a permit, with which the second step would not queue."""
    limit = Limit(job.key, rate=(1, timedelta(days=1)))
    job.step("first", len, limit=limit)
    job.step("plain", len)
    job.step("second", len, limit=limit)
    job.set_result(job.race("race", steps={"third": Step(len, limit=limit)}, timeout=0.3) is None)


@queues.job("retried")
def retried(job: Job[int]) -> None:
    def flaky(_: str) -> int:
        if job.try_number == 1:
            job.log("notes", str).append("failing")
            job.commit()
            raise ConnectionError
        return job.try_number

    job.set_result(job.step("flaky", flaky, limit=Limit(job.key, rate=(1, DAY)), retry=lambda *_: 0))


@queues.job("nested")
def nested(job: Job[int]) -> None:
    def outer(_: str) -> None:
        with suppress(BaseException):
            job.step("inner", runs[job.key].append, limit=single(job))

    runs[job.key].append("attempt")
    # The job has one attempt, and stops making its mistake in the third.
    job.step("outer", outer if len(runs[job.key]) < 3 else lambda _: None)
    job.set_result(runs[job.key])


@queues.job("leave")
async def leave(job: AsyncJob[int], how: str) -> None:
    """Its limited step ends without a result. The attempt then makes no request until the job `next` has had the place."""
    limit = single(job)

    async def hang(_: str) -> None:
        is_held[job.key].set()
        if how == "error":
            raise ConnectionError
        if how in ("cancel", "race"):
            timeout.reschedule(0)
        await asyncio.Future()

    with suppress(ConnectionError, StepTimeout, TimeoutError):
        async with asyncio.timeout(None) as timeout:
            step = Step(hang, limit=limit)
            await (job.race("race", steps={"hang": step}) if how == "race" else job.step("hang", hang, limit=limit, timeout=0.05 if how == "timeout" else None))
    await has_run[job.key].wait()


@queues.job("fail")
async def fail_beside_a_queued_step(job: AsyncJob[int]) -> None:
    """The attempt fails while one step is queued. It then waits for a step that runs until the job `next` has had the place."""
    has_begun, is_queued = asyncio.Event(), asyncio.Event()

    async def hold(_: str) -> None:
        has_begun.set()
        await is_queued.wait()
        is_held[job.key].set()

    branches = [asyncio.create_task(job.step("long", lambda _: has_run[job.key].wait())), asyncio.create_task(job.step("hold", hold, limit=single(job)))]
    await has_begun.wait()
    branches.append(asyncio.create_task(job.step("queued", len, limit=single(job))))
    await asyncio.sleep(0)
    await job.step("after", len)
    is_queued.set()
    raise ConnectionError


@queues.job("next")
async def take_the_place(job: AsyncJob[int]) -> None:
    await is_held[job.key].wait()
    await job.step("next", lambda _: has_run[job.key].set(), limit=single(job))


@queues.on_job_failed
def compensate(job: Job[int], _: str) -> None:
    job.step("undo", lambda _: job.log("notes", str).append("undone"), limit=single(job))
