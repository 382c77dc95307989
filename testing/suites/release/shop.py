"""Runs three nodes of the README's program: checks their idle memory, and that a cart loses no item when its owner is killed.

Usage: .ci/tool release.shop PROGRAM, with the path of a build of cluster/examples/shop.rs. It needs the ports 7401 to 7403,
8081 to 8083 and 9081 to 9083.
"""

import itertools
import json
import sys
from pathlib import Path

from ..client import clients, retried
from ..commands import expect
from ..ports import reserve
from ..processes import Process, Processes, kill, until

NODES = (1, 2, 3)
CLIENTS = 16
ITEMS_PER_STEP = 200
# Without the program's code, whose size depends on the profile.
MAX_IDLE_ANONYMOUS_MB = 20


def request(first: int, cart: str, item: str = "") -> tuple[int, list[str]]:
    """Reads a cart or adds an item, retrying through one node after another. Returns the owner and the items."""
    ports = [8080 + NODES[(first + turn) % len(NODES)] for turn in range(len(NODES))]
    response = retried(ports, f"/carts/{cart}", [f"Idempotency-Key: {item}"] if item else [], "POST" if item else "GET", item, timeout=10)
    if response.status == 409 and item:
        # An earlier attempt has run, and later responses have displaced its own. The final count checks that.
        return 0, [item]
    expect(response.status == 200, f"cart {cart}, item {item}: {response.status} {response.text}")
    return int(response.headers["funk-owner"].removeprefix("n")), json.loads(response.text)["items"]


def check_memory(n: int, node: Process) -> None:
    resident, anonymous = (node.memory_bytes(field) / 1e6 for field in ("VmRSS", "RssAnon"))
    print(f"idle n{n}: {resident:.1f} MB resident, of which {anonymous:.1f} MB anonymous")
    expect(anonymous <= MAX_IDLE_ANONYMOUS_MB, f"that is more than {MAX_IDLE_ANONYMOUS_MB} MB")


def check(program: Path, processes: Processes) -> None:
    # The program runs on its default ports, as in the README. Another check may have them at the moment.
    for port in [first + n for first in (7400, 8080, 9080) for n in NODES]:
        until(f"port {port} to be free", lambda: reserve(port, processes))

    def start(n: int) -> Process:
        # Memory grows with the number of threads.
        variables = {"FUNK_LOCAL_NODE": str(n), "XDG_DATA_HOME": str(processes.folder), "TOKIO_WORKER_THREADS": "2"}
        node, carts = processes.spawn(f"n{n}", [program], variables, cwd=processes.folder), itertools.count()
        until(f"n{n} to serve a cart", lambda: request(0, f"probe{next(carts)}")[0] == n, interval=0.02)
        return node

    nodes = {n: start(n) for n in NODES}
    for n, node in nodes.items():
        check_memory(n, node)

    acknowledged, serials = list[str](), itertools.count()

    def add_item(client: int) -> None:
        item = f"{client}-{next(serials)}"
        expect(request(client, "ann", item)[1][-1] == item, f"the response to {item} does not end with it")
        acknowledged.append(item)

    def progress() -> None:
        goal = len(acknowledged) + ITEMS_PER_STEP
        until(f"{goal} items", lambda: len(acknowledged) >= goal or has_failed(), interval=0.02)

    with clients(CLIENTS, add_item) as has_failed:
        progress()
        owner, _ = request(0, "ann")
        kill(nodes[owner])
        progress()
    start(owner)
    for n in NODES:
        _, items = request(n, "ann")
        lost = set(acknowledged) - set(items)
        expect(sorted(items) == sorted(acknowledged), f"{len(acknowledged)} items were added, and the cart has {len(items)}; lost: {lost}")
    print(f"{CLIENTS} clients added {len(acknowledged)} items through a kill -9 of the owner n{owner}: the cart has each once")


def main() -> None:
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    with Processes(environment={}) as processes:
        check(Path(sys.argv[1]).resolve(), processes)


if __name__ == "__main__":
    main()
