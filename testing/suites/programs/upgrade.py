"""Upgrades the proxy and the SDK of a counter under load, one node at a time, back and forward again. Each increment must count once.

Usage: .ci/tool programs.upgrade OLD_FUNK OLD_PROGRAM NEW_FUNK NEW_PROGRAM, where a program is a shell command that listens on $PORT
"""

import sys
import uuid

from ..client import clients, retried
from ..cluster import Cluster
from ..commands import expect
from ..processes import until

KEYS = 4
# Each key gets so many increments after each restart.
INCREMENTS_PER_STEP = 10


def increment(cluster: Cluster, counts: list[int], key: int) -> None:
    ports = [node.port for node in cluster.nodes[key % 3 :] + cluster.nodes[: key % 3]]
    response = retried(ports, f"/counters/{key}", [f"Idempotency-Key: {uuid.uuid4()}"], "POST")
    expect(response.status == 200, f"an increment got {response.status}: {response.text}")
    expect(int(response.text) == counts[key] + 1, f"increment {counts[key] + 1} of key {key} returned {response.text}")
    counts[key] += 1


def main() -> None:
    if len(sys.argv) != 5:
        sys.exit(__doc__)
    old, new = ((funk, ["sh", "-c", program]) for funk, program in (sys.argv[1:3], sys.argv[3:5]))
    counts = [0] * KEYS
    with (
        Cluster.running(*old, "--state", "log", "--route", "/counters/{key} kind=counter state=inline") as cluster,
        clients(KEYS, lambda key: increment(cluster, counts, key), pause=0.05) as has_failed,
    ):

        def wait_for_increments() -> None:
            goals = [count + INCREMENTS_PER_STEP for count in counts]
            until("increments", lambda: has_failed() or all(map(int.__ge__, counts, goals)))

        wait_for_increments()
        for node, release in [(0, new), (1, new), (0, old), (0, new), (2, new)]:
            cluster.funk, cluster.program = release
            cluster.restart(cluster.nodes[node])
            wait_for_increments()
    print(f"{sum(counts)} increments counted once")


if __name__ == "__main__":
    main()
