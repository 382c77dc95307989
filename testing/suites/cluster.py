"""The driver of clusters: proxies on the loopback interface, each with its own copy of a program."""

import http.client
import json
import re
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

from .client import accepts, request
from .commands import Argument, Variables, expect
from .processes import TIMEOUT, Command, Process, Processes, kill


class Node:
    """A proxy and its copy of the program, and what an operator can see of them."""

    def __init__(self, name: str, cluster: Processes, host: str = "127.0.0.1") -> None:
        self.name, self.host = name, host
        self.peer_port, self.port, self.probe_port, self.program_port = (cluster.port() for _ in range(4))
        self.address = f"{host}:{self.peer_port}"
        # A check can mount a disk above the data directory.
        self.disk = cluster.folder / name
        self.directory = self.disk / "node"
        # One process for each start.
        self.proxies = list[Process]()
        self.programs = list[Process]()

    @property
    def proxy(self) -> Process:
        return self.proxies[-1]

    def probe(self, path: str) -> str | None:
        """The body of a successful response from the port for operators."""
        with suppress(OSError, http.client.HTTPException):
            if (response := request(self.probe_port, path, host=self.host, timeout=30)).status == 200:
                return response.text
        return None

    def metric(self, name: str) -> int:
        """The sum over all labels, or 0 if the node does not respond."""
        return int(sum(map(float, re.findall(rf"^{name}(?:{{.*}})? (\S+)", self.probe("/metrics") or "", re.MULTILINE))))

    def is_settled(self) -> bool:
        return self.probe("/settledz") is not None

    def serves(self) -> bool:
        """Whether it is ready and settled, and owns shards."""
        return self.probe("/readyz") is not None and self.is_settled() and self.metric("funk_shards_held") > 0

    def leads(self) -> bool:
        return bool(json.loads(self.probe("/status") or "{}").get("leader") == self.name)

    def stored_bytes(self) -> int:
        return self.metric("funk_entities_log_bytes")

    def peak_bytes(self) -> int:
        """The most memory that the proxy has taken in any of its runs."""
        return max((proxy.peak_bytes() for proxy in self.proxies), default=0)

    def files(self, pattern: str = "*") -> set[Path]:
        return set(self.directory.glob(pattern))

    def disk_bytes(self, pattern: str = "*") -> int:
        """The size of these files, as `du` counts it."""
        blocks = 0
        for file in self.files(pattern):
            with suppress(FileNotFoundError):
                blocks += file.stat().st_blocks
        return blocks * 512


def crash(*nodes: Node) -> None:
    """Kills the proxies and the programs of these nodes at once."""
    kill(*(proxy for node in nodes for proxy in node.proxies), *(program for node in nodes for program in node.programs))


def as_flags(settings: Mapping[str, Argument]) -> list[str]:
    return [word for name, value in settings.items() for word in (f"--{name}", str(value))]


class Cluster(Processes):
    """Each start of a node uses the current `funk`, `program`, `flags` and `settings`.

    The program gets the variables PORT, NAME, SHARED (a path for all copies) and PROXIES (the ports of all proxies). Without a program,
    the check itself must serve each node's `program_port`.
    """

    def __init__(
        self,
        funk: Argument,
        program: Command = (),
        *flags: str,
        environment: Variables | None = None,
        timeout: float = TIMEOUT,
        parent_folder: str | None = None,
    ) -> None:
        super().__init__(environment=environment, timeout=timeout, parent_folder=parent_folder)
        self.funk, self.program, self.flags = funk, program, flags
        self.nodes = list[Node]()
        self.settings = {"bootstrap-expect": "3"}
        # The development certificates are created there.
        self.environment["XDG_DATA_HOME"] = self.folder

    @classmethod
    @contextmanager
    def running(cls, funk: Argument, program: Command, *flags: str, env: Variables | None = None) -> Iterator[Self]:
        """Runs three nodes, which have enough time to hand over their shards even on a busy machine."""
        with cls(funk, program, *flags) as cluster:
            cluster.environment.update(env or {})
            cluster.settings["shutdown-timeout"] = str(TIMEOUT // 2)
            cluster.start(*cluster.add(3))
            yield cluster

    def add(self, count: int = 1) -> list[Node]:
        """Adds nodes without starting them."""
        added = [Node(f"n{len(self.nodes) + number + 1}", self) for number in range(count)]
        self.nodes += added
        return added

    def live(self) -> list[Node]:
        """The nodes that the check has started, and not stopped since."""
        return [node for node in self.nodes if node.proxies and node.proxy.is_watched]

    def leader(self) -> Node:
        return self.until("a leader", lambda: next(filter(Node.leads, self.live()), None))

    def membership(self, node: Node) -> dict[str, Argument]:
        """The settings by which the node finds the others."""
        return {"name": node.name, "listen": node.address, "join": ",".join(seed.address for seed in self.nodes), **self.settings}

    def settings_of(self, node: Node) -> dict[str, Argument]:
        return self.membership(node) | {"data-dir": node.directory, "http": f"{node.host}:{node.port}", "node-http": f"{node.host}:{node.probe_port}"}

    def variables_of(self, node: Node) -> Variables:
        """Those of its program."""
        return {"PORT": str(node.program_port), "NAME": node.name}

    def spawn_node(self, node: Node) -> Process:
        """A subclass can start something other than a proxy."""
        upstream = f"http://127.0.0.1:{node.program_port}"
        return self.spawn(node.name, [self.funk, "proxy", *as_flags(self.settings_of(node)), "--upstream", upstream, *self.flags])

    def launch(self, *nodes: Node) -> None:
        """Starts the programs and then the proxies, without waiting for the proxies."""
        shared: Variables = {"SHARED": self.folder / "shared", "PROXIES": " ".join(str(node.port) for node in self.nodes)}
        for node in nodes if self.program else ():
            node.programs.append(self.spawn(f"{node.name}-program", self.program, {**self.variables_of(node), **shared}))
        for node in nodes:
            if self.program:
                self.until(f"the program of {node.name}", lambda: accepts(node.program_port))
            node.proxies.append(self.spawn_node(node))

    def await_serving(self, *nodes: Node) -> None:
        self.until(f"{', '.join(node.name for node in nodes)} to serve", lambda: all(map(Node.serves, nodes)))

    def start(self, *nodes: Node) -> None:
        """Returns when these nodes serve, and the whole cluster has settled."""
        self.launch(*nodes)
        self.await_serving(*nodes)
        self.until("a settled cluster", lambda: all(map(Node.is_settled, self.live())))

    def stop(self, node: Node) -> None:
        """Lets the proxy leave, and then kills the program, which loses its memory."""
        status = node.proxy.stop(self.timeout)
        expect(status == 0, f"{node.name} exited with status {status}")
        crash(node)

    def restart(self, node: Node) -> None:
        self.stop(node)
        self.start(node)

    def rolling_restart(self) -> None:
        for node in self.nodes:
            self.restart(node)

    def contacts(self) -> Sequence[Node]:
        """The nodes to which commands connect by default."""
        return self.nodes

    def command(self, *words: Argument, via: Node | None = None) -> Command:
        """A command of `funk` that connects to the cluster. It needs the cluster's `environment`."""
        return [self.funk, *words, "--connect", ",".join(node.address for node in ([via] if via else self.contacts()))]

    def attempt(self, *words: Argument, via: Node | None = None, env: Variables | None = None) -> subprocess.CompletedProcess[str]:
        """Runs a command of `funk` that may fail."""
        variables = {**self.environment, **(env or {})}
        return subprocess.run(self.command(*words, via=via), env=variables, capture_output=True, text=True, timeout=self.timeout, check=False)

    def ask(self, *words: Argument) -> str:
        """Runs a command of `funk` that must succeed, and returns its output."""
        done = self.attempt(*words)
        expect(done.returncode == 0, f"funk {' '.join(map(str, words))}: {done.stdout}{done.stderr}")
        return done.stdout


class CallingCluster(Cluster):
    """Its programs can start runs from routes without a key."""

    def settings_of(self, node: Node) -> dict[str, Argument]:
        return super().settings_of(node) | {"state-url-file": self.folder / f"{node.name}.url"}

    def variables_of(self, node: Node) -> Variables:
        return {**super().variables_of(node), "FUNK_STATE_URL_FILE": self.folder / f"{node.name}.url"}
