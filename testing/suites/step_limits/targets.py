"""The clusters that run the mail examples. Each has the `ports` of its clients, and says whether its faults are over."""

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from ..client import request
from ..cluster import Cluster, crash
from ..commands import Argument, Variables
from ..processes import Command, Processes
from ..programs.workflows import Embedded
from ..project import ROOT
from ..sdks import python, typescript

# On a busy machine a failover would disturb the runs that are to have no fault.
SETTINGS = {"FUNK_SHARDS": "16", "FUNK_FAILOVER": "3"}
# In seconds: longer than the failover, so that the paused node's tries are cut off.
PAUSE = 8


@dataclass(frozen=True)
class Example:
    """A program with an SDK."""

    command: Command
    folder: Path
    variables: Variables


@dataclass(frozen=True)
class Target:
    ports: list[int]
    is_chaos_pending: Callable[[], bool]
    count_faults: Callable[[], int]
    # Runs a command of `funk` on the cluster.
    command: Callable[..., subprocess.CompletedProcess[str]]


def python_example(name: str) -> Example:
    program, *arguments = python.uvicorn(name)
    return Example([python.install() / program, *arguments], ROOT / "examples/python/mail", python.IMPORT_VARIABLES)


def typescript_example(name: str) -> Example:
    """The caller must keep other runs from replacing this copy."""
    copy = typescript.Copy(typescript.TOOLS / "step-limits")
    copy.build()
    return Example(["node", f"dist/{name}.js"], typescript.build_examples(copy), {})


class Dev(Processes):
    """A run of `funk dev`."""

    def start(self, funk: Path, example: Example, variables: Variables, *flags: str) -> Target:
        self.funk = funk
        self.environment["XDG_DATA_HOME"] = self.folder
        flags += ("--json", "--http", "127.0.0.1:0", "--data-dir", str(self.folder / "data"), "--hang-timeout", "60")
        process = self.spawn("dev", [funk, "dev", *flags, "--", *example.command], {**SETTINGS, **example.variables, **variables}, example.folder)
        self.callback(process.stop)
        ready = self.until("funk dev", self._ready_event)
        self._console = urlsplit(ready["console"])
        return Target([urlsplit(ready["url"]).port or 0], lambda: self.status()["rounds"] < 1, lambda: self.status()["faults"], self.command)

    def command(self, *words: str) -> subprocess.CompletedProcess[str]:
        status = self.status()
        addresses = ",".join(node["connect"] for node in status["nodes"] if node.get("connect"))
        command = [self.funk, *words, "--cluster", status["cluster"], "--connect", addresses]
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=self.timeout, check=False)

    def _ready_event(self) -> dict[str, str] | None:
        return next((json.loads(line) for line in self.log("dev").splitlines() if line.startswith("{") and '"event":"ready"' in line), None)

    def status(self) -> Any:
        return json.loads(request(self._console.port or 0, f"{self._console.path}/status").text)


@contextmanager
def proxied(funk: Path, example: Example, variables: Variables, has_chaos: bool) -> Iterator[Target]:
    with Dev() as dev:
        yield dev.start(funk, example, variables, *["--chaos"] * has_chaos)


def _disturb(cluster: Cluster) -> None:
    """One round of the faults of `funk dev --chaos`, which runs only programs behind proxies."""
    for node in cluster.nodes:
        crash(node)
        cluster.start(node)
    paused, restarted, _ = cluster.nodes
    os.killpg(paused.proxy.pid, signal.SIGSTOP)
    time.sleep(PAUSE)
    os.killpg(paused.proxy.pid, signal.SIGCONT)
    cluster.await_serving(paused)
    cluster.restart(restarted)


@contextmanager
def embedded(funk: Argument, program: Path, variables: Variables, has_chaos: bool) -> Iterator[Target]:
    with ThreadPoolExecutor(1) as pool, Embedded.running(program, (), env={**SETTINGS, **variables}) as cluster:
        cluster.operator = funk
        faults = pool.submit(_disturb if has_chaos else bool, cluster)
        yield Target([node.port for node in cluster.nodes], lambda: not faults.done(), lambda: len(cluster.nodes) + 2, cluster.attempt)
        faults.result()
