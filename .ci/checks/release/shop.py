#!/usr/bin/env python3
"""Runs three nodes of the README's program: checks their idle memory, and that a cart loses no item when its owner is killed.

Usage: .ci/shop PROGRAM, with the path of a build of cluster/examples/shop.rs. It needs the ports 7401 to 7403, 8081 to 8083
and 9081 to 9083.
"""

import itertools
import json
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

NODES = (1, 2, 3)
CLIENTS = 16
ITEMS_PER_STEP = 200
TIMEOUT = 120
# Without the program's code, whose size depends on the profile.
MAX_IDLE_ANONYMOUS_MB = 20


def until(what: str, holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not holds():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting until {what}")
        time.sleep(0.02)


def request(first: int, cart: str, item: str | None = None) -> tuple[int, list[str]]:
    """Reads a cart or adds an item, retrying through one node after another. Returns the owner and the items."""
    deadline, attempts = time.monotonic() + TIMEOUT, itertools.count(first)
    while time.monotonic() < deadline:
        port = 8080 + NODES[next(attempts) % len(NODES)]
        with suppress(OSError, HTTPException), closing(HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
            connection.request("POST" if item else "GET", f"/carts/{cart}", item, {"Idempotency-Key": item} if item else {})
            response = connection.getresponse()
            body = response.read()
            if response.status == 200:
                return int(response.headers["funk-owner"].removeprefix("n")), json.loads(body)["items"]
            if response.status == 409 and item:
                # An earlier attempt has run, and later responses have displaced its own. The final count checks that.
                return 0, [item]
            if response.status not in (502, 503, 504):
                sys.exit(f"cart {cart}, item {item}: {response.status} {body!r}")
        time.sleep(0.02)
    sys.exit(f"cart {cart}, item {item}: no node responds")


def require_free(kind: socket.SocketKind, port: int) -> None:
    """Fails if another program has the port."""
    with socket.socket(socket.AF_INET, kind) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, kind == socket.SOCK_STREAM)
        probe.bind(("127.0.0.1", port))


def check_memory(n: int, pid: int) -> None:
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    resident, anonymous = (int(status[name].split()[0]) * 1024 / 1e6 for name in ("VmRSS", "RssAnon"))
    print(f"idle n{n}: {resident:.1f} MB resident, of which {anonymous:.1f} MB anonymous")
    if anonymous > MAX_IDLE_ANONYMOUS_MB:
        sys.exit(f"that is more than {MAX_IDLE_ANONYMOUS_MB} MB")


def main(program: Path, cleanup: ExitStack) -> None:
    folder = cleanup.enter_context(tempfile.TemporaryDirectory())
    for n in NODES:
        require_free(socket.SOCK_DGRAM, 7400 + n)
        require_free(socket.SOCK_STREAM, 8080 + n)
        require_free(socket.SOCK_STREAM, 9080 + n)

    def start(n: int) -> subprocess.Popen[bytes]:
        # Memory grows with the number of threads.
        environment = {"FUNK_LOCAL_NODE": str(n), "XDG_DATA_HOME": folder, "TOKIO_WORKER_THREADS": "2"}
        node = cleanup.enter_context(subprocess.Popen([program], cwd=folder, env=environment))
        cleanup.callback(node.kill)
        carts = itertools.count()
        until(f"n{n} serves a cart", lambda: request(0, f"probe{next(carts)}")[0] == n)
        return node

    nodes = {n: start(n) for n in NODES}
    for n, node in nodes.items():
        check_memory(n, node.pid)

    acknowledged: list[str] = []
    stop = threading.Event()

    def client(number: int) -> None:
        items = (f"{number}-{n}" for n in itertools.count())
        while not stop.is_set():
            item = next(items)
            if request(number, "ann", item)[1][-1] != item:
                sys.exit(f"the response to {item} does not end with it")
            acknowledged.append(item)

    def progress() -> None:
        goal = len(acknowledged) + ITEMS_PER_STEP
        until(f"{goal} items are added", lambda: len(acknowledged) >= goal or any(each.done() for each in clients))

    pool = cleanup.enter_context(ThreadPoolExecutor(CLIENTS))
    cleanup.callback(stop.set)
    clients = [pool.submit(client, number) for number in range(CLIENTS)]
    progress()
    owner, _ = request(0, "ann")
    nodes[owner].kill()
    nodes[owner].wait()
    progress()
    stop.set()
    for each in clients:
        each.result()
    start(owner)
    for n in NODES:
        _, items = request(n, "ann")
        if sorted(items) != sorted(acknowledged):
            sys.exit(f"{len(acknowledged)} items were added, and the cart has {len(items)}; lost: {set(acknowledged) - set(items)}")
    print(f"{CLIENTS} clients added {len(acknowledged)} items through a kill -9 of the owner n{owner}: the cart has each once")


if len(sys.argv) != 2:
    sys.exit(__doc__)
with ExitStack() as stack:
    main(Path(sys.argv[1]).resolve(), stack)
