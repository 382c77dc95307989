"""What the drills of backups and of archives share: the program servers/bank_server.py, its clients, and the loss of its cluster."""

import random
import shutil
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from ..client import request
from ..cluster import Cluster, crash
from ..processes import Command

CLIENTS = 4


def bank() -> Command:
    return [sys.executable, Path(__file__).parent / "servers/bank_server.py", str(random.getrandbits(32))]


@contextmanager
def clients(pay: Callable[[], None], pause: float = 0) -> Iterator[None]:
    """Each client pays again and again until the block ends."""
    ends = threading.Event()

    def client() -> None:
        while not ends.wait(pause):
            pay()

    with ThreadPoolExecutor(CLIENTS) as pool:
        running = [pool.submit(client) for _ in range(CLIENTS)]
        try:
            yield
        finally:
            ends.set()
    for ended in running:
        ended.result()


def lose_disks(cluster: Cluster) -> None:
    crash(*cluster.nodes)
    for node in cluster.nodes:
        shutil.rmtree(node.directory)


def launch_for_restore(cluster: Cluster, *flags: str) -> None:
    """Starts all nodes with these flags, and returns when they ask for a restore."""
    cluster.flags = flags
    cluster.launch(*cluster.nodes)
    cluster.until("the request for a restore", lambda: "funk state restore" in request(cluster.nodes[0].probe_port, "/readyz").text)
