#!/usr/bin/env python3
"""Measures three proxies on default settings through pauses, kills, overload and bursts. Prints a table in Markdown.

Usage: .ci/full-load.py FUNK [ROW...]

Each proxy has `--state log` and a program with four workers, which increments a counter. Requests are sent when they are due, whatever
became of earlier ones, and have an idempotency key only in the rows about kills. Fails if a row misses its target.
It needs a machine that is otherwise idle.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.parse
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path

NODES, WORKERS = 3, 4
PAUSES, PAUSE_RATE = 5, 60
# In the rows about load, a request takes this many seconds of a worker.
WORK = 0.2
CAPACITY = round(NODES * WORKERS / WORK)
BURST_SECONDS = 3
# The key `busy` holds its lock for WORK seconds. The quiet keys beside it take less, so that a delay shows.
QUIET_WORK, QUIET_RATE = 0.01, 20
# A request for a key that begins with `sender` sends a message to so many keys. Each takes this many seconds of a worker.
RECEIVERS, MESSAGE_WORK, SENDER_RATE = 500, 0.001, 10
KILL_RATE, KILL_MARGIN = 100, 0.1


@dataclass
class Response:
    """The status is 0 if there was none in time."""

    status: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    begun: float = 0
    seconds: float = 0


async def read(reader: asyncio.StreamReader) -> tuple[list[str], dict[str, str], bytes]:
    first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    return first.split(), headers, await reader.readexactly(int(headers.get("content-length", 0)))


async def request(port: int, method: str, path: str, body: bytes = b"", timeout: float = 35, fields: str = "") -> Response:
    begun = time.monotonic()
    with contextlib.suppress(OSError, EOFError):
        async with asyncio.timeout(timeout):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with contextlib.closing(writer):
                writer.write(f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n{fields}Content-Length: {len(body)}\r\n\r\n".encode() + body)
                first, headers, body = await read(reader)
                return Response(int(first[1]), headers, body, begun, time.monotonic() - begun)
    return Response(begun=begun, seconds=time.monotonic() - begun)


class Program:
    """Handles a request even if its client has left. Probes need no worker, so the proxy sees only the latencies."""

    def __init__(self, work: float) -> None:
        self.work, self.workers = work, asyncio.Semaphore(WORKERS)
        # How many messages it has handled, and when those that it sends are due.
        self.messages, self.burst_at = 0, 0.0

    async def handle(self, headers: dict[str, str]) -> int:
        url, key = urllib.parse.urlsplit(headers["funk-state"]), headers["funk-key"]
        if headers["funk-caller"] == "message":
            async with self.workers:
                await asyncio.sleep(MESSAGE_WORK)
            self.messages += 1
            return 200
        if key.startswith("sender"):
            after = max(0, self.burst_at - time.monotonic())
            sends = [{"method": "POST", "path": f"/send?key=receiver{number}&after={after:.3f}", "text": key} for number in range(RECEIVERS)]
            return (await request(url.port or 0, "POST", f"{url.path}/batch", json.dumps(sends).encode())).status or 500
        return await self.increment(url, key)

    async def increment(self, url: urllib.parse.SplitResult, key: str) -> int:
        async with self.workers:
            done = asyncio.create_task(asyncio.sleep(self.work))
            value = await request(url.port or 0, "GET", url.path)
            if key == "busy":
                await asyncio.sleep(WORK)
            count = int(value.body) if value.status == 200 else 0
            written = await request(url.port or 0, "PUT", url.path, b"%d" % (count + 1))
            await done
        return 200 if written.status == 204 else 500

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
            while True:
                headers = (await read(reader))[1]
                status = await self.handle(headers) if "funk-state" in headers else 200
                writer.write(b"HTTP/1.1 %d \r\ncontent-length: 0\r\n\r\n" % status)


def free_port(kind: socket.SocketKind) -> int:
    with socket.socket(type=kind) as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


@dataclass
class Node:
    name: str
    http: int
    admin: int
    process: subprocess.Popen[bytes]
    program: Program


@contextlib.asynccontextmanager
async def cluster(options: argparse.Namespace, work: float) -> AsyncIterator[list[Node]]:
    addresses, nodes = [f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}" for _ in range(NODES)], list[Node]()
    with contextlib.ExitStack() as cleanup:
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        for number, address in enumerate(addresses):
            program = Program(work)
            server = await asyncio.start_server(program.serve, "127.0.0.1", 0, backlog=4096)
            cleanup.callback(server.close)
            name, http, admin = f"n{number}", free_port(socket.SOCK_STREAM), free_port(socket.SOCK_STREAM)
            flags = (
                f"proxy --name {name} --listen {address} --join {','.join(addresses)} --bootstrap-expect {NODES} --state log --key path:0 "
                f"--http 127.0.0.1:{http} --node-http 127.0.0.1:{admin} --upstream http://127.0.0.1:{server.sockets[0].getsockname()[1]} "
                "--inbox /inbox "
            )
            command = [options.funk, *(flags + options.flags).split(), "--data-dir", str(folder / name)]
            log = cleanup.enter_context((folder / f"{name}.log").open("w"))
            process = cleanup.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
            cleanup.callback(process.kill)
            nodes.append(Node(name, http, admin, process, program))
        deadline = time.monotonic() + 120
        for node in nodes:
            while any([(await request(node.admin, "GET", path)).status != 200 for path in ("/readyz", "/settledz")]):
                if time.monotonic() > deadline or node.process.poll() is not None:
                    raise RuntimeError(f"{node.name} did not settle:\n{(folder / f'{node.name}.log').read_text()[-2000:]}")
                await asyncio.sleep(0.1)
        yield nodes


async def offer(rate: float, seconds: float, send: Callable[[int], Awaitable[Response]], delay: float = 0) -> list[tuple[float, Response]]:
    """Returns the responses, each with the second at which its request was due."""
    start, tasks = time.monotonic() + delay, []
    for number in range(round(rate * seconds)):
        await asyncio.sleep(start + number / rate - time.monotonic())
        tasks.append(asyncio.ensure_future(send(number)))
    return [(number / rate, await task) for number, task in enumerate(tasks)]


async def stop(nodes: list[Node], seconds: float) -> None:
    for node in nodes:
        node.process.send_signal(signal.SIGSTOP)
    await asyncio.sleep(seconds)
    for node in nodes:
        node.process.send_signal(signal.SIGCONT)


async def by_role(nodes: list[Node]) -> list[Node]:
    """The leader comes first."""
    while not (leader := json.loads((await request(nodes[0].admin, "GET", "/status")).body)["leader"]):
        await asyncio.sleep(0.05)
    return sorted(nodes, key=lambda node: node.name != leader)


async def throttle(nodes: list[Node]) -> None:
    """What a cgroup does for a second while other work uses up its quota."""
    for _ in range(10):
        await stop(nodes, 0.075)
        await asyncio.sleep(0.025)


async def pauses(options: argparse.Namespace, pause: Callable[[list[Node]], Awaitable[None]]) -> tuple[str, bool]:
    interval = options.seconds / PAUSES
    async with cluster(options, 0) as nodes:
        # Each key is asked for once a second.
        load = asyncio.create_task(offer(PAUSE_RATE, options.seconds, lambda n: request(nodes[n % NODES].http, "POST", f"/k{n % PAUSE_RATE}")))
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
    return request(random.choice(nodes).http, "POST", f"/k{random.randrange(10_000)}", timeout=timeout)


async def overload(options: argparse.Namespace) -> tuple[str, bool]:
    async with cluster(options, WORK) as nodes:
        statuses = [response.status for _, response in await offer(3 * CAPACITY, options.seconds, lambda _: any_key(nodes, 3))]
    percent, shed = 100 * statuses.count(200) / (CAPACITY * options.seconds), statuses.count(503)
    # The workers continue for up to a timeout after the last request, so this can exceed 100.
    return f"{percent:.0f} % of the capacity served within 3 s; {shed:,} shed, {statuses.count(0):,} timed out", percent >= 80


async def burst(options: argparse.Namespace) -> tuple[str, bool]:
    async with cluster(options, WORK) as nodes:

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
        if (await request(owner.http, "POST", path := next(paths))).headers["funk-owner"] == owner.name:
            found.append(path)
    return found


async def quiet(node: Node, keys: list[str], seconds: float) -> list[Response]:
    return [response for _, response in await offer(QUIET_RATE, seconds, lambda n: request(node.http, "POST", keys[n % len(keys)]))]


def compare(alone: list[Response], beside: list[Response], factors: dict[int, float]) -> tuple[str, bool]:
    """`factors` says by how much each percentile of the latency may grow."""
    failed = sum(response.status != 200 for response in alone + beside)
    result, is_met = f"{failed} requests for other keys failed", failed == 0
    for percentile, factor in factors.items():
        before, after = (sorted(1000 * response.seconds for response in run)[len(run) * percentile // 100] for run in (alone, beside))
        result += f", their p{percentile} went from {before:.0f} to {after:.0f} ms"
        is_met &= after <= factor * before
    return result, is_met


async def busy_key(options: argparse.Namespace) -> tuple[str, bool]:
    async with cluster(options, QUIET_WORK) as nodes:
        name = (await request(nodes[0].http, "POST", "/busy")).headers["funk-owner"]
        owner = next(node for node in nodes if node.name == name)
        keys = await keys_of(owner)
        alone = await quiet(owner, keys, options.seconds)
        end = time.monotonic() + options.seconds
        beside, busy = await asyncio.gather(
            quiet(owner, keys, options.seconds),
            offer(6 / WORK, options.seconds, lambda n: request(nodes[n % NODES].http, "POST", "/busy")),
        )
    served = sum(response.status == 200 and response.begun + response.seconds <= end for _, response in busy)
    percent, (result, is_met) = 100 * served * WORK / options.seconds, compare(alone, beside, {99: 2})
    is_shed = {response.status for _, response in busy} == {200, 503}
    return f"{result}; the key served {percent:.0f} % of its capacity", is_met and is_shed and percent >= 80


async def messages(options: argparse.Namespace) -> tuple[str, bool]:
    """All are due at once, after their senders have ended. Those are requests themselves, which nothing holds back."""
    senders = max(1, options.messages // RECEIVERS)
    async with cluster(options, QUIET_WORK) as nodes:
        keys = [key for keys in zip(*[await keys_of(node) for node in nodes], strict=True) for key in keys]
        start = time.monotonic() + senders / SENDER_RATE + options.seconds
        for node in nodes:
            node.program.burst_at = start
        await offer(SENDER_RATE, senders / SENDER_RATE, lambda n: request(nodes[n % NODES].http, "POST", f"/sender{n}"))
        alone, beside = await quiet(nodes[0], keys, start - time.monotonic()), list[Response]()
        while (handled := sum(node.program.messages for node in nodes)) < senders * RECEIVERS and time.monotonic() < start + 10 * options.seconds:
            beside += await quiet(nodes[0], keys, 1)
        seconds = time.monotonic() - start
    # The pace follows the average latency. The slowest requests wait behind a commit that takes in a whole inbox.
    result, is_met = compare(alone, beside, {50: 2, 90: 2, 99: 3})
    return f"{result}; {handled:,} messages took {seconds:.0f} s", is_met and handled >= senders * RECEIVERS


async def kill(options: argparse.Namespace, role: int) -> tuple[str, bool]:
    """The failover ends when a request for a key of the killed node first succeeds on another."""
    async with cluster(options, 0) as nodes:
        others = await by_role(nodes)
        victim = others.pop(role)
        lost = await keys_of(victim)
        keys = [key for pair in zip(lost, await keys_of(others[0]), strict=True) for key in pair]

        def send(n: int) -> Awaitable[Response]:
            return request(random.choice(others).http, "POST", keys[n % len(keys)], fields=f"Idempotency-Key: {n}\r\n")

        load = asyncio.create_task(offer(KILL_RATE, 6, send))
        await asyncio.sleep(2)
        victim.process.kill()
        killed = time.monotonic()
        responses = [response for _, response in await load]
    moved = [response for response in responses[::2] if response.status == 200 and response.headers["funk-owner"] != victim.name]
    failover = min((response.begun + response.seconds - killed for response in moved), default=float("nan"))
    longest, failed = max(response.seconds for response in responses), sum(response.status != 200 for response in responses)
    result = f"{failed} of {len(responses)} failed; the failover took {1000 * failover:,.0f} ms, and the longest request {1000 * longest:,.0f} ms"
    return result, failed == 0 and longest <= failover + KILL_MARGIN


ROWS: dict[str, tuple[str, Callable[[argparse.Namespace], Awaitable[tuple[str, bool]]]]] = {
    "follower": ("a follower pauses for 200 ms", lambda options: pauses(options, lambda nodes: stop(nodes[-1:], 0.2))),
    "leader": ("the leader pauses for 500 ms", lambda options: pauses(options, lambda nodes: stop(nodes[:1], 0.5))),
    "all": ("all pause for 200 ms", lambda options: pauses(options, lambda nodes: stop(nodes, 0.2))),
    "quota": ("all run for 25 of each 100 ms, for 1 s", lambda options: pauses(options, throttle)),
    "overload": (f"three times the capacity of {CAPACITY} requests a second", overload),
    "burst": (f"five times the capacity for {BURST_SECONDS} s, from clients that try three times for 1 s", burst),
    "busy-key": ("one key gets six times its capacity", busy_key),
    "messages": (f"a burst of messages to {RECEIVERS} keys", messages),
    "kill-owner": ("an owner that does not lead is killed", lambda options: kill(options, -1)),
    "kill-leader": ("the leader is killed", lambda options: kill(options, 0)),
}


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("funk", help="an optimised build of the program")
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"any of {', '.join(ROWS)} (default: all)")
    parser.add_argument("--seconds", type=float, default=20, help="the length of each row")
    parser.add_argument("--messages", type=int, default=50_000, help="the size of the burst of messages")
    parser.add_argument("--flags", default="", help="further flags for the proxies, such as --flags=--no-shedding")
    options = parser.parse_intermixed_args()
    if unknown := set(options.rows) - set(ROWS):
        parser.error(f"there is no row {unknown.pop()}; choose from {', '.join(ROWS)}")
    print("| situation | result |\n| --- | --- |")
    missed = []
    for name in options.rows or ROWS:
        situation, measure = ROWS[name]
        result, is_met = await measure(options)
        print(f"| {situation} | {result} |", flush=True)
        missed += [] if is_met else [name]
    if missed:
        sys.exit(f"these rows missed their targets: {', '.join(missed)}")


if __name__ == "__main__":
    asyncio.run(main())
