"""Runs three proxies under an emulator: their counts survive a kill of one node, and then of all.

Usage: .ci/tool programs.emulated EMULATOR [OPTION...] FUNK
"""

import shlex
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from ..client import retried
from ..cluster import Cluster, Node, crash
from ..commands import expect
from ..project import ROOT

COUNTERS = ROOT / "examples/python/counters.py"
KEYS = 24


def increment_all(nodes: Sequence[Node], expected: int) -> None:
    for key in range(KEYS):
        response = retried([nodes[key % len(nodes)].port], f"/counters/{key}", [f"Idempotency-Key: {expected}"], "POST")
        expect(response.text == str(expected), f"counter {key} should be {expected}: {response.status} {response.text}")


def main(funk: str) -> None:
    program = ["sh", "-c", 'exec "$0" "$1" "$PORT"', sys.executable, str(COUNTERS)]
    # Long leases, because emulation is slow.
    with Cluster.running(funk, program, "--key", "path:1", "--state", "log", "--shards", "16", "--timing", "wan") as cluster:
        first, *others = cluster.nodes
        increment_all(cluster.nodes, 1)
        crash(first)
        increment_all(others, 2)
        crash(*others)
        cluster.start(*cluster.nodes)
        increment_all(cluster.nodes, 3)
    print(f"{KEYS} counters survived a kill of one node, and of all")


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as folder:
        wrapper = Path(folder, "funk")
        wrapper.write_text(f'#!/bin/sh\nexec {shlex.join(sys.argv[1:])} "$@"\n')
        wrapper.chmod(0o755)
        main(str(wrapper))
