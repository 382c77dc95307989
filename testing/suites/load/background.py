"""The rows about background work beside requests. Each measures both sides, on one setup.

The rate of a burst and the latency of requests trade against each other, and depend on the number of cores. So a row names the
targets that it misses, and fails only beyond wider bounds.
"""

import asyncio
import itertools
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from ..commands import expect
from .client import Response, failures, latency_ms, offer, percentile
from .setups import NODES, Counters, Setup, Stats, counters, millis

Result = tuple[str, bool]

QUIET_KEYS = 50
# So many messages are handled before a measurement.
WARM_UP = 9000
# The seconds after which a burst that is to end counts as stuck.
LONGEST_BURST = 600
# Each of these keys has a timer every 5 s.
DEVICES, DEVICE_RATE = 500, 100
# A sender sends one message to each of these keys.
RECEIVERS, SENDER_RATE = 500, 25
# So many entities are imported in a second at least.
IMPORT_RATE = 5000
# For so long, requests are timed before a burst.
BASELINE_SECONDS = 3
PROBES = ("timer", "message", "job")
# The four workers of each program take 40 ms for a pooled request or message.
POOL_CAPACITY = NODES * 100
TRANSFERS, IN_FLIGHT = 15_000, 64


def missed(targets: dict[str, bool]) -> str:
    names = [name for name, is_met in targets.items() if not is_met]
    return f"; misses {', '.join(names)}" if names else ""


@asynccontextmanager
async def requests(cluster: Counters, rate: float) -> AsyncIterator[list[Response]]:
    """Sends requests for other keys during the block. Afterwards the list has their responses."""
    tasks, responses = list[asyncio.Task[Response]](), list[Response]()

    async def send() -> None:
        start = time.monotonic()
        for number in itertools.count():
            await asyncio.sleep(start + number / rate - time.monotonic())
            tasks.append(asyncio.create_task(cluster.order(f"quiet{number % QUIET_KEYS}", number)))

    sending = asyncio.create_task(send())
    try:
        yield responses
    finally:
        sending.cancel()
    responses += await asyncio.gather(*tasks)


async def await_handled(cluster: Counters, count: int, seconds: float) -> Stats:
    """Waits until so much work has been handled in all, or the time is over."""
    end = time.time() + seconds
    while (stats := await cluster.stats()).handled < count and time.time() < end:
        await asyncio.sleep(0.1)
    return stats


async def warm_up(cluster: Counters) -> None:
    """Loads the quiet keys, and lets Node compile the handlers. Before that it is several times slower."""
    for _ in range(WARM_UP // QUIET_KEYS // 6):
        await asyncio.gather(*(cluster.order(f"quiet{number}", number, name="burst", send=[f"warm{number}"] * 6) for number in range(QUIET_KEYS)))
    await await_handled(cluster, WARM_UP, LONGEST_BURST)


async def steady_timers(setup: Setup) -> Result:
    seconds = setup.options.seconds
    async with counters(setup) as cluster:
        await warm_up(cluster)
        with cluster.occupied_cores():
            async with requests(cluster, 15) as alone:
                await asyncio.sleep(seconds)
            await offer(DEVICE_RATE, DEVICES / DEVICE_RATE, lambda number: cluster.order(f"device{number}", number, name="steady", timer=True))
            start = time.time()
            async with requests(cluster, 15) as beside:
                await asyncio.sleep(seconds)
        late = [at - due for due, at in (await cluster.stats()).begun.get("steady", []) if at >= start]
    lateness, share = percentile(late, 99), len(late) / (DEVICE_RATE * seconds)
    before, after = latency_ms(alone, 99), latency_ms(beside, 99)
    result = f"{len(late):,} fired, p99 {lateness:.2f} s late; {failures(beside)} requests failed, their p99 went from {before:.0f} to {after:.0f} ms"
    result += missed({"twice the p99": after <= 2 * before})
    return result, share >= 0.95 and lateness <= 0.5 and failures(beside) == 0 and after <= max(2 * before, 100)


async def send_burst(cluster: Counters, size: int, pause: float, name: str = "burst") -> float:
    """Returns when the messages are due. Their senders have ended by then: those are requests, which nothing holds back."""
    senders = max(1, size // RECEIVERS)
    at = millis(senders / SENDER_RATE + pause + 1)
    keys = [f"receiver{number}" for number in range(RECEIVERS)]
    sent = await offer(SENDER_RATE, senders / SENDER_RATE, lambda number: cluster.order(f"sender{number}", number, name=name, at=at, send=keys))
    expect(failures([response for _, response in sent]) == 0, "a sender has failed")
    return at / 1000


async def import_burst(cluster: Counters, size: int, work: dict[str, object]) -> None:
    file = cluster.folder / "burst.jsonl"
    file.write_text("".join(json.dumps({"kind": "counter", "key": f"receiver{number}", **work}) + "\n" for number in range(size)))
    await asyncio.to_thread(cluster.ask, "state", "import", file)


async def set_timers(cluster: Counters, size: int, pause: float) -> float:
    at = millis(size / IMPORT_RATE + pause + 1)
    await import_burst(cluster, size, {"timers": {"burst": at}})
    return at / 1000


async def start_jobs(cluster: Counters, size: int, _pause: float) -> float:
    """No job starts during an import, so all begin at its end."""
    await import_burst(cluster, size, {"jobs": ["burst:0"]})
    return time.time()


@dataclass
class Burst:
    rate: float
    beside: list[Response]
    # How late the latest probe of each kind began.
    lateness: dict[str, float]


async def probe(cluster: Counters, ordered: list[int]) -> None:
    """Orders a timer, a message and a job for other keys twice a second."""
    for number in itertools.count():
        await asyncio.sleep(0.5)
        ordered.append(number)
        await asyncio.gather(
            cluster.order(f"timer{number}", number, name="timer", at=millis(0.2), timer=True),
            cluster.order(f"probe{number}", number, name="message", at=millis(), send=[f"message{number}"]),
            cluster.order(f"job{number}", number, name="job", at=millis(), job=True),
        )


async def watch_burst(cluster: Counters, at: float, earlier: int, seconds: float) -> float:
    """Returns the rate of a burst that began at this time, once it has ended or has had its time."""
    stats = await await_handled(cluster, earlier + cluster.setup.options.size, seconds)
    return (stats.handled - earlier) / max(0.001, stats.last - at)


async def watch_beside_requests(cluster: Counters, at: float, earlier: int) -> Burst:
    ordered = list[int]()
    probing = asyncio.create_task(probe(cluster, ordered))
    async with requests(cluster, 20) as beside:
        rate = await watch_burst(cluster, at, earlier, cluster.setup.options.seconds)
    probing.cancel()
    # The burst may go on. A probe that has not begun by now is late.
    async with requests(cluster, 20):
        await asyncio.sleep(1.5)
    begun = (await cluster.stats()).begun
    lateness = {name: max((at - due for due, at in begun.get(name, [])), default=0) for name in PROBES}
    # The last order may have been cancelled.
    return Burst(rate, beside, lateness | {name: float("inf") for name in PROBES if len(begun.get(name, [])) < len(ordered) - 1})


async def burst(setup: Setup, prepare: Callable[[Counters, int, float], Awaitable[float]]) -> Result:
    """`prepare` gets the size and a pause to leave after its own requests, and returns when its burst is due."""
    size = setup.options.size
    async with counters(setup) as cluster:
        await warm_up(cluster)
        at = await prepare(cluster, size, 1)
        with cluster.occupied_cores():
            await asyncio.sleep(at - time.time())
            rate_alone = await watch_burst(cluster, at, WARM_UP, LONGEST_BURST)
            async with requests(cluster, 20) as alone:
                await asyncio.sleep(BASELINE_SECONDS)
        async with requests(cluster, 20):
            at = await prepare(cluster, size, 0)
        with cluster.occupied_cores():
            async with requests(cluster, 20):
                await asyncio.sleep(at - time.time())
            seen = await watch_beside_requests(cluster, at, WARM_UP + size)
    before, median, p99 = latency_ms(alone, 50), latency_ms(seen.beside, 50), latency_ms(seen.beside, 99)
    result = (
        f"{seen.rate:,.0f}/s, {seen.rate / rate_alone:.2f} of their rate alone; {failures(seen.beside)} requests failed, "
        f"their median went from {before:.0f} to {median:.0f} ms, p99 is {p99:.0f} ms; late by at most: "
    )
    result += ", ".join(f"a {name} {seconds:.2f} s" for name, seconds in seen.lateness.items())
    share, latest = seen.rate / rate_alone, max(seen.lateness.values())
    result += missed({
        "0.6 of the rate": share >= 0.6,
        "the median": median <= max(2 * before, before + 10),
        "a p99 of 100 ms": p99 <= 100,
        "a lateness of 1 s": latest <= 1,
    })
    return result, failures(seen.beside) == 0 and share >= 0.25 and p99 <= 1000 and latest <= 2


async def saturated(setup: Setup) -> Result:
    seconds = setup.options.seconds
    async with counters(setup) as cluster:
        at = await send_burst(cluster, round(2 * POOL_CAPACITY * seconds), 2, "pooled")
        await asyncio.sleep(at - time.time() - 2)
        load = asyncio.create_task(offer(2 * POOL_CAPACITY, seconds + 2, lambda number: cluster.order(f"k{number}", number, 5, name="pooled")))
        await asyncio.sleep(seconds + 2)
        stats = await cluster.stats()
        statuses = [response.status for due, response in await load if due >= 2]
    background, served = (100 * rate / POOL_CAPACITY for rate in (stats.handled / (stats.last - at), statuses.count(200) / seconds))
    result = f"messages got {background:.0f} % of the workers, and requests {served:.0f} %; {statuses.count(503):,} shed, {statuses.count(0):,} timed out"
    return result, background >= 10 and background + served >= 80 and statuses.count(0) <= len(statuses) / 100


async def slow_burst(setup: Setup) -> Result:
    seconds = setup.options.seconds
    async with counters(setup) as cluster:
        at = await send_burst(cluster, round(2 * POOL_CAPACITY * seconds), 2, "pooled")
        await asyncio.sleep(at - time.time() - 1)
        timed = await offer(20, seconds + 1, lambda number: cluster.order(f"k{number}", number, name="pooled"))
        share = (await cluster.stats()).handled / (POOL_CAPACITY * seconds)
    beside = [response for due, response in timed if due >= 1]
    median, p99 = latency_ms(beside, 50), latency_ms(beside, 99)
    result = f"messages got {100 * share:.0f} % of the workers; {failures(beside)} requests failed, their median is {median:.0f} ms, p99 {p99:.0f} ms"
    return result + missed({"a p99 of 1 s": p99 <= 1000}), share >= 0.6 and failures(beside) == 0 and p99 <= 2000


async def transfers(setup: Setup) -> Result:
    """Each request sends a message. The first third warms the programs up."""
    async with counters(setup) as cluster:

        async def run(numbers: range) -> float:
            """Returns how long the messages took after the last request."""
            remaining = iter(numbers)

            async def client() -> None:
                for number in remaining:
                    response = await cluster.order(f"k{number % 1000}", number, name="burst", send=[f"k{number * 7919 % 997}"])
                    expect(response.status == 200, f"a transfer has failed with {response.status}")

            await asyncio.gather(*(client() for _ in range(IN_FLIGHT)))
            ended = time.time()
            while (stats := await cluster.stats()).handled < numbers.stop:
                expect(time.time() < ended + 60, "the messages of the transfers do not arrive")
                await asyncio.sleep(0.02)
            return stats.last - ended

        await run(range(TRANSFERS // 3))
        start, used, measured = time.monotonic(), cluster.processor_seconds(), range(TRANSFERS // 3, TRANSFERS)
        lag = await run(measured)
        rate, micros = len(measured) / (time.monotonic() - start), 1e6 * (cluster.processor_seconds() - used) / len(measured)
    return f"{rate:,.0f}/s, each {micros:,.0f} µs of processor time; the last message came {max(0, lag):.2f} s after the last request", lag <= 1


# For each: the situation, whether it is measured on a busy machine too, and how.
ROWS: dict[str, tuple[str, bool, Callable[[Setup], Awaitable[Result]]]] = {
    "timers": (f"{DEVICE_RATE} timers a second that wait 200 ms, beside 15 requests a second", True, steady_timers),
    "messages": ("a burst of messages, beside 20 requests a second", True, lambda setup: burst(setup, send_burst)),
    "timer-burst": ("a burst of timers, beside 20 requests a second", False, lambda setup: burst(setup, set_timers)),
    "job-burst": ("a burst of jobs, beside 20 requests a second", False, lambda setup: burst(setup, start_jobs)),
    "saturated": ("a burst of messages, beside requests at twice the workers' capacity", False, saturated),
    "slow-burst": ("a burst of messages that take 40 ms of four workers, beside 20 such requests a second", False, slow_burst),
    "transfers": (f"{IN_FLIGHT} clients whose requests each send a message", False, transfers),
}
