"""The rows about pauses, kills and overload. Each measures one situation, and returns its result and whether that meets the target."""

import argparse
import asyncio
import contextlib
import itertools
import json
import random
import signal
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

from ..cluster import Cluster, Node
from .client import Response, failures, latency_ms, offer, request
from .program import WORK, WORKERS, Program
from .setups import expect_no_slow_node

NODES = 3
PAUSES, PAUSE_RATE = 5, 60
CAPACITY = round(NODES * WORKERS / WORK)
BURST_SECONDS = 3
# The key `busy` holds its lock for WORK seconds. The quiet keys beside it take less, so that a delay shows.
QUIET_WORK, QUIET_RATE = 0.01, 20
KILL_RATE, KILL_MARGIN = 100, 0.1


def copies(work: float) -> list[Program]:
    return [Program(work) for _ in range(NODES)]


@contextlib.asynccontextmanager
async def cluster(options: argparse.Namespace, programs: list[Program]) -> AsyncIterator[list[Node]]:
    """Runs the proxies. Their programs run in this event loop."""
    with Cluster(options.funk, (), "--state", "log", "--key", "path:0", *options.flags.split()) as proxies:
        for node, program in zip(proxies.add(NODES), programs, strict=True):
            server = await asyncio.start_server(program.serve, "127.0.0.1", node.program_port, backlog=4096)
            proxies.callback(server.close)
        proxies.launch(*proxies.nodes)
        # The programs must answer the proxies' probes meanwhile.
        await asyncio.to_thread(proxies.await_serving, *proxies.nodes)
        yield proxies.nodes
        await expect_no_slow_node(proxies.nodes)


async def stop(nodes: list[Node], seconds: float) -> None:
    for node in nodes:
        node.proxy.send_signal(signal.SIGSTOP)
    await asyncio.sleep(seconds)
    for node in nodes:
        node.proxy.send_signal(signal.SIGCONT)


async def by_role(nodes: list[Node]) -> list[Node]:
    """The leader comes first."""
    while not (leader := json.loads((await request(nodes[0].probe_port, "GET", "/status")).body)["leader"]):
        await asyncio.sleep(0.05)
    return sorted(nodes, key=lambda node: node.name != leader)


async def throttle(nodes: list[Node]) -> None:
    """What a cgroup does for a second while other work uses up its quota."""
    for _ in range(10):
        await stop(nodes, 0.075)
        await asyncio.sleep(0.025)


async def pauses(options: argparse.Namespace, pause: Callable[[list[Node]], Awaitable[None]]) -> tuple[str, bool]:
    interval = options.seconds / PAUSES
    async with cluster(options, copies(0)) as nodes:
        # Each key is asked for once a second.
        load = asyncio.create_task(offer(PAUSE_RATE, options.seconds, lambda n: request(nodes[n % NODES].port, "POST", f"/k{n % PAUSE_RATE}")))
        start = time.monotonic()
        for number in range(PAUSES):
            await asyncio.sleep(start + (number + 0.3) * interval - time.monotonic())
            await pause(await by_role(nodes))
        responses = await load
    epochs, first, later = dict[int, int](), 0, 0
    for number, (due, response) in enumerate(responses):
        if epoch := int(response.headers.get("funk-epoch", 0)):
            has_moved = epochs.setdefault(number % PAUSE_RATE, epoch) < epoch
            epochs[number % PAUSE_RATE] = max(epoch, epochs[number % PAUSE_RATE])
            first, later = first + (has_moved and due < 1.3 * interval), later + (has_moved and due >= 1.3 * interval)
    failed = sum(response.status != 200 for _, response in responses)
    return f"{failed} of {len(responses):,} failed; of {PAUSE_RATE} keys {first} moved in the first pause, {later} later", failed == later == 0


def any_key(nodes: list[Node], timeout: float) -> Awaitable[Response]:
    return request(random.choice(nodes).port, "POST", f"/k{random.randrange(10_000)}", timeout=timeout)


async def overload(options: argparse.Namespace) -> tuple[str, bool]:
    async with cluster(options, copies(WORK)) as nodes:
        statuses = [response.status for _, response in await offer(3 * CAPACITY, options.seconds, lambda _: any_key(nodes, 3))]
    percent, shed = 100 * statuses.count(200) / (CAPACITY * options.seconds), statuses.count(503)
    # The workers continue for up to a timeout after the last request, so this can exceed 100.
    return f"{percent:.0f} % of the capacity served within 3 s; {shed:,} shed, {statuses.count(0):,} timed out", percent >= 80


async def burst(options: argparse.Namespace) -> tuple[str, bool]:
    async with cluster(options, copies(WORK)) as nodes:

        async def retrying(_: int) -> Response:
            for _attempt in range(3):
                if (response := await any_key(nodes, 1)).status == 200:
                    break
            return response

        steady, _ = await asyncio.gather(
            offer(CAPACITY / 3, 1 + BURST_SECONDS + options.seconds, lambda _: any_key(nodes, 1)),
            offer(5 * CAPACITY, BURST_SECONDS, retrying, delay=1),
        )
    recovery = max([0, *(due - 1 - BURST_SECONDS for due, response in steady if response.status != 200)])
    return f"every request is served within 1 s from {recovery:.1f} s after its end", recovery <= min(5, options.seconds - 1)


async def keys_of(owner: Node) -> list[str]:
    paths, found = (f"/k{number}" for number in itertools.count()), list[str]()
    while len(found) < 20:
        if (await request(owner.port, "POST", path := next(paths))).headers["funk-owner"] == owner.name:
            found.append(path)
    return found


async def quiet(node: Node, keys: list[str], seconds: float) -> list[Response]:
    return [response for _, response in await offer(QUIET_RATE, seconds, lambda n: request(node.port, "POST", keys[n % len(keys)]))]


async def busy_key(options: argparse.Namespace) -> tuple[str, bool]:
    async with cluster(options, copies(QUIET_WORK)) as nodes:
        name = (await request(nodes[0].port, "POST", "/busy")).headers["funk-owner"]
        owner = next(node for node in nodes if node.name == name)
        keys = await keys_of(owner)
        alone = await quiet(owner, keys, options.seconds)
        end = time.monotonic() + options.seconds
        beside, busy = await asyncio.gather(
            quiet(owner, keys, options.seconds),
            offer(6 / WORK, options.seconds, lambda n: request(nodes[n % NODES].port, "POST", "/busy")),
        )
    served = sum(response.status == 200 and response.begun + response.seconds <= end for _, response in busy)
    percent, failed, before, after = 100 * served * WORK / options.seconds, failures(alone + beside), latency_ms(alone, 99), latency_ms(beside, 99)
    result = f"{failed} requests for other keys failed, their p99 went from {before:.0f} to {after:.0f} ms"
    is_shed = {response.status for _, response in busy} == {200, 503}
    return f"{result}; the key served {percent:.0f} % of its capacity", failed == 0 and after <= 2 * before and is_shed and percent >= 80


async def kill(options: argparse.Namespace, role: int) -> tuple[str, bool]:
    """The failover ends when a request for a key of the killed node first succeeds on another."""
    async with cluster(options, copies(0)) as nodes:
        others = await by_role(nodes)
        victim = others.pop(role)
        lost = await keys_of(victim)
        keys = [key for pair in zip(lost, await keys_of(others[0]), strict=True) for key in pair]

        def send(n: int) -> Awaitable[Response]:
            return request(random.choice(others).port, "POST", keys[n % len(keys)], fields=f"Idempotency-Key: {n}\r\n")

        load = asyncio.create_task(offer(KILL_RATE, 6, send))
        await asyncio.sleep(2)
        victim.proxy.kill()
        killed = time.monotonic()
        responses = [response for _, response in await load]
    moved = [response for response in responses[::2] if response.status == 200 and response.headers["funk-owner"] != victim.name]
    failover = min((response.begun + response.seconds - killed for response in moved), default=float("nan"))
    longest, failed = max(response.seconds for response in responses), sum(response.status != 200 for response in responses)
    result = f"{failed} of {len(responses)} failed; the failover took {1000 * failover:,.0f} ms, and the longest request {1000 * longest:,.0f} ms"
    return result, failed == 0 and longest <= failover + KILL_MARGIN


def fixed_pool(options: argparse.Namespace, workers: int, *flags: str) -> contextlib.AbstractContextManager[Cluster]:
    program = [sys.executable, str(Path(__file__).with_name("pool.py")), str(workers)]
    routes = ["/start/{key} kind=proxy", "/url/{key} kind=proxy", "/inline/{key} kind=proxy state=inline"]
    return Cluster.running(options.funk, program, "--state=log", *(f"--route={route}" for route in routes), *flags, *options.flags.split())


def all_served(responses: list[Response]) -> tuple[str, bool]:
    failed = failures(responses)
    return f"{failed:,} of {len(responses):,} requests failed or took 3 s; their p99 is {latency_ms(responses, 99):,.0f} ms", failed == 0


async def long_jobs(options: argparse.Namespace) -> tuple[str, bool]:
    """Fails without the count of workers (rule Q6)."""
    with fixed_pool(options, WORKERS, "--job=/job") as proxies:
        jobs = range(4 * NODES * WORKERS)
        await asyncio.gather(*(request(proxies.nodes[0].port, "POST", f"/start/j{number}", timeout=3) for number in jobs))
        load = offer(QUIET_RATE, options.seconds, lambda n: request(proxies.nodes[n % NODES].port, "POST", f"/url/k{n}", timeout=3))
        return all_served([response for _, response in await load])


async def one_worker(options: argparse.Namespace) -> tuple[str, bool]:
    """Fails without the flag: an inline request has the lock and waits for the worker, which waits for that lock."""
    with fixed_pool(options, 1, "--key-concurrency=1") as proxies:
        responses, end = list[Response](), time.monotonic() + options.seconds

        async def client(path: str) -> None:
            while time.monotonic() < end:
                responses.append(await request(proxies.nodes[0].port, "POST", path, timeout=3))

        await asyncio.gather(*map(client, ["/inline/busy", "/url/busy"] * 4))
        return all_served(responses)


ROWS: dict[str, tuple[str, Callable[[argparse.Namespace], Awaitable[tuple[str, bool]]]]] = {
    "follower": ("a follower pauses for 200 ms", lambda options: pauses(options, lambda nodes: stop(nodes[-1:], 0.2))),
    "leader": ("the leader pauses for 500 ms", lambda options: pauses(options, lambda nodes: stop(nodes[:1], 0.5))),
    "all": ("all pause for 200 ms", lambda options: pauses(options, lambda nodes: stop(nodes, 0.2))),
    "quota": ("all run for 25 of each 100 ms, for 1 s", lambda options: pauses(options, throttle)),
    "overload": (f"three times the capacity of {CAPACITY} requests a second", overload),
    "burst": (f"five times the capacity for {BURST_SECONDS} s, from clients that try three times for 1 s", burst),
    "busy-key": ("one key gets six times its capacity", busy_key),
    "long-jobs": ("four times as many long jobs as a fixed pool has workers, beside 20 requests a second", long_jobs),
    "one-worker": ("one worker serves a busy key through an inline route and another, with `--key-concurrency 1`", one_worker),
    "kill-owner": ("an owner that does not lead is killed", lambda options: kill(options, -1)),
    "kill-leader": ("the leader is killed", lambda options: kill(options, 0)),
}
