"""What the drills of backups and of archives share: the program servers/bank_server.py, and the loss of its cluster."""

import random
import shutil
import sys
from pathlib import Path

from ..client import request
from ..cluster import Cluster, crash
from ..processes import Command

CLIENTS = 4


def bank() -> Command:
    return [sys.executable, Path(__file__).parent / "servers/bank_server.py", str(random.getrandbits(32))]


def lose_disks(cluster: Cluster) -> None:
    crash(*cluster.nodes)
    for node in cluster.nodes:
        shutil.rmtree(node.directory)


def launch_for_restore(cluster: Cluster, *flags: str) -> None:
    """Starts all nodes with these flags, and returns when they ask for a restore."""
    cluster.flags = flags
    cluster.launch(*cluster.nodes)
    cluster.until("the request for a restore", lambda: "funk state restore" in request(cluster.nodes[0].probe_port, "/readyz").text)
