"""The clusters on which background work is measured: a Node program behind proxies or an `App`, on either store."""

import argparse
import asyncio
import contextlib
import functools
import json
import os
import shutil
import sys
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..cluster import Cluster, Node
from ..commands import Argument, expect
from ..postgresql import start_postgresql
from ..processes import Process, Processes
from ..sdks.typescript import TOOLS, Copy
from .client import Response, request

NODES = 3
SETUPS = ("proxy-log", "app-log", "proxy-postgresql", "app-postgresql")
MACHINES = ("idle", "busy")


@dataclass
class Setup:
    """`name` is one of SETUPS. On a machine that `is_busy`, each core has a process that only computes."""

    options: argparse.Namespace
    name: str
    is_busy: bool

    def __str__(self) -> str:
        return self.name + (", busy" if self.is_busy else "")


@dataclass
class Stats:
    """What the handlers of all nodes have seen. Times are in seconds since 1970."""

    handled: int
    last: float
    # For each name of work that is no part of a burst: when it was due, and when it began.
    begun: dict[str, list[tuple[float, float]]]


@functools.cache
def node_program() -> Path:
    """Inside a copy of the SDK, whose name it can then import."""
    copy = Copy(TOOLS / "load")
    copy.build()
    return Path(shutil.copy(Path(__file__).with_name("background.mjs"), copy.sdk))


class Counters(Cluster):
    """Three nodes that run background.mjs or its twin in Rust."""

    def __init__(self, setup: Setup) -> None:
        self.setup, self.is_app = setup, setup.name.startswith("app")
        program: list[Argument] = [] if self.is_app else ["node", node_program()]
        super().__init__(setup.options.funk, program, "--route", "/counters/{key} kind=counter state=inline", *setup.options.flags.split())

    def spawn_node(self, node: Node) -> Process:
        if not self.is_app:
            return super().spawn_node(node)
        variables = {f"FUNK_{name.upper().replace('-', '_')}": value for name, value in self.settings_of(node).items()}
        return self.spawn(node.name, [self.setup.options.benches, "background"], variables)

    @contextlib.contextmanager
    def occupied_cores(self) -> Iterator[None]:
        """Leaves out a row's preparation, which would otherwise take several times as long."""
        with Processes() as processes:
            for core in range(len(os.sched_getaffinity(0)) if self.setup.is_busy else 0):
                processes.spawn(f"busy-{core}", [sys.executable, "-c", "while True: pass"])
            yield

    async def order(self, key: str, number: int = 0, timeout: float = 35, **order: Any) -> Response:
        """Increments a counter through the node with this number. `order` says what else to do."""
        return await request(self.nodes[number % NODES].port, "POST", f"/counters/{key}", json.dumps(order).encode(), timeout)

    async def stats_of(self, node: Node) -> Response:
        """An overloaded `App` may shed this request too."""
        while (response := await request(node.port if self.is_app else node.program_port, "GET", "/stats")).status == 503:
            pass
        return response

    async def stats(self) -> Stats:
        responses = await asyncio.gather(*map(self.stats_of, self.nodes))
        expect(all(response.status == 200 for response in responses), "a program does not report its figures")
        each = [json.loads(response.body) for response in responses]
        begun = dict[str, list[tuple[float, float]]]()
        for name, times in (item for stats in each for item in stats["begun"].items()):
            begun.setdefault(name, []).extend((due / 1000, at / 1000) for due, at in times)
        return Stats(sum(stats["handled"] for stats in each), max(stats["last"] for stats in each) / 1000, begun)

    def processor_seconds(self) -> float:
        """What the nodes and their programs have used."""
        processes = [process for node in self.nodes for process in (*node.proxies, *node.programs)]
        fields = (Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split() for process in processes)
        return sum(int(each[11]) + int(each[12]) for each in fields) / os.sysconf("SC_CLK_TCK")


def millis(seconds_from_now: float = 0) -> int:
    return round(1000 * (time.time() + seconds_from_now))


async def expect_no_slow_node(nodes: list[Node]) -> None:
    """Load alone must not cost a node its shards (rule M26)."""
    responses = await asyncio.gather(*(request(node.probe_port, "GET", "/status") for node in nodes))
    # A row may have killed one.
    statuses = [json.loads(response.body) for response in responses if response.status]
    slow = [status["node"] for status in statuses if status["counters"].get("times found slow")]
    expect(statuses and not slow, f"under load, these nodes have given up their shards: {slow}")


@contextlib.asynccontextmanager
async def counters(setup: Setup) -> AsyncIterator[Counters]:
    with Counters(setup) as cluster:
        cluster.settings["state"] = start_postgresql(cluster) if setup.name.endswith("postgresql") else "log"
        cluster.start(*cluster.add(NODES))
        yield cluster
        await expect_no_slow_node(cluster.nodes)
