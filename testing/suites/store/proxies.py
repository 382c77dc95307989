"""Proxies with the default store, optionally on small disks."""

import contextlib
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ..cluster import Cluster, Node
from ..commands import expect
from .machine import mounted

# Set by a signal. All threads then fail, so that the nodes are stopped and their directories removed.
interrupted = threading.Event()


@dataclass(frozen=True)
class Settings:
    funk: str
    # All proxies share one program.
    program_port: int
    megabytes: int
    # After this time a wait counts as a hang.
    hang_seconds: float
    flags: tuple[str, ...] = ()
    log_filter: str | None = None


class Proxies(Cluster):
    def __init__(self, settings: Settings) -> None:
        super().__init__(settings.funk, (), "--state", "log", "--key", "path:0", *settings.flags, timeout=settings.hang_seconds)
        self.program_port = settings.program_port
        if settings.log_filter:
            self.environment["FUNK_LOG"] = settings.log_filter

    def add_node(self, disk_mib: int | None = None) -> Node:
        """Adds a node without starting it, optionally on a tmpfs."""
        [node] = self.add()
        node.program_port = self.program_port
        if disk_mib:
            self.enter_context(mounted(node.disk, disk_mib))
        return node

    def serve(self, node: Node) -> None:
        """Unlike `start`, this does not wait for the other nodes."""
        self.launch(node)
        self.await_serving(node)

    def contacts(self) -> Sequence[Node]:
        # A later node may be behind a slow link.
        return self.live()[:1]

    def expect_alive(self) -> None:
        expect(not interrupted.is_set(), "interrupted")
        super().expect_alive()


@contextlib.contextmanager
def running(settings: Settings, nodes: int, disk_mib: int | None = None) -> Iterator[Proxies]:
    with Proxies(settings) as cluster:
        cluster.settings["bootstrap-expect"] = str(nodes)
        try:
            cluster.start(*[cluster.add_node(disk_mib) for _ in range(nodes)])
            # Later starts must never form a cluster, least of all after `funk recover`.
            cluster.settings["bootstrap-expect"] = "0"
            yield cluster
            cluster.expect_alive()
        finally:
            for name in cluster.processes:
                if warnings := [line for line in cluster.log(name).splitlines() if " WARN " in line or " ERROR " in line]:
                    print(f"{name}: {len(warnings)} warnings", *warnings[-3:], sep="\n  ")
