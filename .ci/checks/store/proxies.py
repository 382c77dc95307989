"""Proxies with the default store, and what an operator can see of them."""

import contextlib
import itertools
import json
import os
import re
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from .machine import mounted
from .program import request

# Below the ports that the system assigns, so that no client takes that of a node that restarts.
PORTS = itertools.count(20_000)
# Set by a signal. All threads then fail, so that the nodes are stopped and their directories removed.
interrupted = threading.Event()


class Failure(Exception):
    """A check has failed."""


def expect(condition: object, otherwise: str) -> None:
    if not condition:
        raise Failure(otherwise)


@dataclass(frozen=True)
class Settings:
    funk: str
    upstream: str
    megabytes: int
    # After this time a wait counts as a hang.
    hang_seconds: float
    flags: tuple[str, ...] = ()
    log_filter: str | None = None


def free_address() -> str:
    while True:
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp, contextlib.suppress(OSError):
            port = next(PORTS)
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
            return f"127.0.0.1:{port}"


class Node:
    def __init__(self, disk: Path) -> None:
        self.name, self.disk, self.directory, self.log = disk.name, disk, disk / "node", disk.with_suffix(".log")
        self.address, self.http, self.admin = free_address(), free_address(), free_address()
        self.process: subprocess.Popen[bytes] | None = None
        self.peak = 0
        self.log.touch()

    def kill(self) -> None:
        self.peak_bytes()
        process, self.process = self.process, None
        if process:
            process.kill()
            process.wait()

    def has_exited(self) -> bool:
        """Whether it has stopped by itself."""
        process = self.process
        return process is not None and process.poll() is not None

    def metric(self, name: str) -> int:
        text = request(self.admin, "GET", "/metrics")[1].decode()
        return int(sum(map(float, re.findall(rf"^{name}(?:{{.*}})? (\S+)", text, re.MULTILINE))))

    def stored_bytes(self) -> int:
        return self.metric("funk_entities_log_bytes")

    def serves(self) -> bool:
        """Whether it is settled, and owns shards."""
        return all(request(self.admin, "GET", path)[0] == 200 for path in ("/readyz", "/settledz")) and self.metric("funk_shards_held") > 0

    def leads(self) -> bool:
        status, body = request(self.admin, "GET", "/status")
        return status == 200 and json.loads(body)["leader"] == self.name

    def files(self, pattern: str = "*") -> set[Path]:
        return set(self.directory.glob(pattern))

    def disk_bytes(self, pattern: str = "*") -> int:
        """As `du` counts them."""
        blocks = 0
        for file in self.files(pattern):
            with contextlib.suppress(FileNotFoundError):
                blocks += file.stat().st_blocks
        return blocks * 512

    def peak_bytes(self) -> int:
        """The most memory that any of its processes has taken."""
        if process := self.process:
            with contextlib.suppress(OSError):
                for kib in re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text()):
                    self.peak = max(self.peak, int(kib) << 10)
        return self.peak


class Cluster:
    def __init__(self, settings: Settings, cleanup: contextlib.ExitStack) -> None:
        self.settings, self.cleanup, self.nodes = settings, cleanup, list[Node]()
        self.folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("FUNK_")}
        if settings.log_filter:
            self.environment["FUNK_LOG"] = settings.log_filter

    def add(self, disk_mib: int | None = None) -> Node:
        """A node that is not started yet, optionally on a tmpfs."""
        node = Node(self.folder / f"n{len(self.nodes)}")
        if disk_mib:
            self.cleanup.enter_context(mounted(node.disk, disk_mib))
        self.cleanup.callback(node.kill)
        self.nodes.append(node)
        return node

    def start(self, node: Node, bootstrap_expect: int = 0) -> None:
        command = [self.settings.funk, "proxy", "--name", node.name, "--listen", node.address, "--data-dir", str(node.directory)]
        command += ["--join", ",".join(other.address for other in self.nodes), "--bootstrap-expect", str(bootstrap_expect)]
        command += ["--http", node.http, "--node-http", node.admin, "--upstream", self.settings.upstream]
        command += ["--state", "log", "--key", "path:0", *self.settings.flags]
        with node.log.open("a") as log:
            node.process = subprocess.Popen(command, stdout=log, stderr=log, env=self.environment)

    def serve(self, node: Node) -> None:
        self.start(node)
        self.until(f"{node.name} serves", node.serves)

    def live(self) -> list[Node]:
        return [node for node in self.nodes if node.process]

    def expect_alive(self) -> None:
        expect(not interrupted.is_set(), "interrupted")
        for node in self.nodes:
            if node.has_exited():
                raise Failure(f"{node.name} has stopped:\n{node.log.read_text()[-1000:]}")

    def until(self, what: str, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + self.settings.hang_seconds
        while not condition():
            self.expect_alive()
            expect(time.monotonic() < deadline, f"timed out waiting until {what}")
            time.sleep(0.2)

    def leader(self) -> Node:
        while not (leader := next(filter(Node.leads, self.live()), None)):
            self.until("a node leads", lambda: any(map(Node.leads, self.live())))
        return leader

    def attempt(self, *words: str | Path, via: Node | None = None) -> subprocess.CompletedProcess[str]:
        """Runs a command of `funk` that asks the cluster."""
        command = [self.settings.funk, *words, "--connect", (via or self.live()[0]).address]
        return subprocess.run(command, capture_output=True, text=True, check=False, env=self.environment, timeout=self.settings.hang_seconds)

    def funk(self, *words: str | Path) -> None:
        done = self.attempt(*words)
        expect(done.returncode == 0, f"funk {' '.join(map(str, words))}: {done.stderr}")


@contextlib.contextmanager
def running(settings: Settings, nodes: int, disk_mib: int | None = None) -> Iterator[Cluster]:
    with contextlib.ExitStack() as cleanup:
        cluster = Cluster(settings, cleanup)
        try:
            for node in [cluster.add(disk_mib) for _ in range(nodes)]:
                cluster.start(node, nodes)
            cluster.until("all nodes serve", lambda: all(map(Node.serves, cluster.nodes)))
            yield cluster
            cluster.expect_alive()
        finally:
            for node in cluster.nodes:
                if warnings := [line for line in node.log.read_text().splitlines() if " WARN " in line or " ERROR " in line]:
                    print(f"{node.name}: {len(warnings)} warnings", *warnings[-3:], sep="\n  ")
