#!/usr/bin/env python3
"""Measures three proxies on default settings through pauses, overload and a burst. Prints a table in Markdown.

Usage: .ci/full-load.py FUNK [ROW...]

Each proxy has `--state log` and a program with four workers, which increments a counter. Requests are sent when they are due, whatever
became of earlier ones, and have no idempotency key. Fails if a row misses its target. It needs a machine that is otherwise idle.
"""

import argparse
import asyncio
import contextlib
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


@dataclass
class Response:
    """The status is 0 if there was none in time."""

    status: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""


async def read(reader: asyncio.StreamReader) -> tuple[list[str], dict[str, str], bytes]:
    first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    return first.split(), headers, await reader.readexactly(int(headers.get("content-length", 0)))


async def request(port: int, method: str, path: str, body: bytes = b"", timeout: float = 35) -> Response:
    with contextlib.suppress(OSError, EOFError):
        async with asyncio.timeout(timeout):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with contextlib.closing(writer):
                writer.write(f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)
                first, headers, body = await read(reader)
                return Response(int(first[1]), headers, body)
    return Response()


class Program:
    """Handles a request even if its client has left. Probes need no worker, so the proxy sees only the latencies."""

    def __init__(self, work: float) -> None:
        self.work, self.workers = work, asyncio.Semaphore(WORKERS)

    async def increment(self, url: urllib.parse.SplitResult) -> int:
        async with self.workers:
            done = asyncio.create_task(asyncio.sleep(self.work))
            value = await request(url.port or 0, "GET", url.path)
            count = int(value.body) if value.status == 200 else 0
            written = await request(url.port or 0, "PUT", url.path, b"%d" % (count + 1))
            await done
        return 200 if written.status == 204 else 500

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
            while True:
                url = (await read(reader))[1].get("funk-state")
                status = await self.increment(urllib.parse.urlsplit(url)) if url else 200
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


@contextlib.asynccontextmanager
async def cluster(options: argparse.Namespace, work: float) -> AsyncIterator[list[Node]]:
    addresses, nodes = [f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}" for _ in range(NODES)], list[Node]()
    with contextlib.ExitStack() as cleanup:
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        for number, address in enumerate(addresses):
            program = await asyncio.start_server(Program(work).serve, "127.0.0.1", 0, backlog=4096)
            cleanup.callback(program.close)
            name, http, admin = f"n{number}", free_port(socket.SOCK_STREAM), free_port(socket.SOCK_STREAM)
            flags = (
                f"proxy --name {name} --listen {address} --join {','.join(addresses)} --bootstrap-expect {NODES} --state log --key path:0 "
                f"--http 127.0.0.1:{http} --node-http 127.0.0.1:{admin} --upstream http://127.0.0.1:{program.sockets[0].getsockname()[1]} "
            )
            command = [options.funk, *(flags + options.flags).split(), "--data-dir", str(folder / name)]
            log = cleanup.enter_context((folder / f"{name}.log").open("w"))
            process = cleanup.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
            cleanup.callback(process.kill)
            nodes.append(Node(name, http, admin, process))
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


ROWS: dict[str, tuple[str, Callable[[argparse.Namespace], Awaitable[tuple[str, bool]]]]] = {
    "follower": ("a follower pauses for 200 ms", lambda options: pauses(options, lambda nodes: stop(nodes[-1:], 0.2))),
    "leader": ("the leader pauses for 500 ms", lambda options: pauses(options, lambda nodes: stop(nodes[:1], 0.5))),
    "all": ("all pause for 200 ms", lambda options: pauses(options, lambda nodes: stop(nodes, 0.2))),
    "quota": ("all run for 25 of each 100 ms, for 1 s", lambda options: pauses(options, throttle)),
    "overload": (f"three times the capacity of {CAPACITY} requests a second", overload),
    "burst": (f"five times the capacity for {BURST_SECONDS} s, from clients that try three times for 1 s", burst),
}


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("funk", help="an optimised build of the program")
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"any of {', '.join(ROWS)} (default: all)")
    parser.add_argument("--seconds", type=float, default=20, help="the length of each row")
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
