"""Clients that remember what they have written. They never retry."""

import collections
import itertools
import json
import random
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor

from ..cluster import Node
from ..commands import expect
from .machine import longest_sync
from .program import connections, request
from .proxies import Proxies

MEMORY_LIMIT_BYTES = 500 * 10**6
CLIENTS = 6
# The key whose stalls are measured.
OTHER_KEY = -1


def random_keys(keys: int, continues: Callable[[], bool]) -> Iterator[int]:
    while continues():
        yield random.randrange(keys)


def batch(node: Node, key: str, method: str, paths: Iterable[str], text: str = "") -> int:
    """Changes parts of one entity, and returns the status."""
    operations = [{"method": method, "path": path} | ({"text": text} if text else {}) for path in paths]
    return request(node.port, "PUT", f"/{key}", json.dumps(operations).encode())[0]


class Load:
    """The phases, and what has gone wrong in them. The keys have the given sizes in turn."""

    def __init__(self, cluster: Proxies, *sizes: int) -> None:
        self.cluster, self.sizes, self.problems = cluster, sizes, list[str]()
        # The nodes that clients use, and one item for each request in flight.
        self.gateways, self.in_flight, self.routing = cluster.live(), list[Node](), threading.Condition()
        # The path of each key's last acknowledged write. Requests for one key take turns, so that there is a last one.
        self.written, self.versions = dict[int, str](), itertools.count()
        self.locks = collections.defaultdict[int, threading.Lock](threading.Lock)

    def avoid(self, node: Node) -> None:
        """Returns when no client uses that node any more."""
        with self.routing:
            self.gateways = [other for other in self.gateways if other is not node]
            self.routing.wait_for(lambda: node not in self.in_flight)

    def send(self, method: str, key: int, size: int, is_keyed: bool) -> None:
        headers = {"idempotency-key": str(uuid.uuid4())} if is_keyed else {}
        with self.routing:
            node, lock = random.choice(self.gateways), self.locks[key]
            self.in_flight.append(node)
        with lock:
            path = self.written.get(key, f"/k{key}/unwritten/0") if method == "GET" else f"/k{key}/{next(self.versions)}/{size}"
            status, body = request(node.port, method, path, headers=headers)
            if status == 200:
                self.written[key] = path
            else:
                self.problems.append(f"{method} {path}: {status} {body[:200]!r}")
        with self.routing:
            self.in_flight.remove(node)
            self.routing.notify_all()

    def run(self, phase: str, method: str, keys: Iterable[int], size: int = 0, is_keyed: bool = False) -> float:
        """Sends a request for each key, and returns their rate."""
        # A node may have restarted since the last phase.
        vars(connections).clear()
        turn, remaining, before = threading.Lock(), iter(keys), len(self.problems)

        def work() -> int:
            for done in itertools.count():
                with turn:
                    key = next(remaining, None)
                if key is None:
                    break
                self.cluster.expect_alive()
                self.send(method, key, size or self.sizes[key % len(self.sizes)], is_keyed)
            return done

        started, waits = time.monotonic(), list[float]()
        with ThreadPoolExecutor(CLIENTS + 1) as pool:
            workers = [pool.submit(work) for _ in range(CLIENTS)]
            floor = pool.submit(longest_sync, lambda: not all(worker.done() for worker in workers))
            while not waits or not all(worker.done() for worker in workers):
                sent = time.monotonic()
                self.send("POST", OTHER_KEY, 0, is_keyed=True)
                waits.append(time.monotonic() - sent)
                time.sleep(0.01)
            count = sum(worker.result() for worker in workers)
        waits.sort()
        took, peaks = time.monotonic() - started, [node.peak_bytes() // 10**6 for node in self.cluster.nodes]
        median, p99, longest = (waits[int((len(waits) - 1) * share)] * 1e3 for share in (0.5, 0.99, 1))
        print(
            f"{phase}: {count} requests in {took:.0f} s, {count / took:.0f}/s, {len(self.problems) - before} failed; "
            f"other key: median {median:.0f} ms, p99 {p99:.0f} ms, longest {longest:.0f} ms; "
            f"longest plain fsync {floor.result() * 1e3:.0f} ms; peak MB {peaks}",
            flush=True,
        )
        return count / took

    def keys_for(self, megabytes: int) -> int:
        return megabytes * 10**6 * len(self.sizes) // sum(self.sizes)

    def fill(self, megabytes: int) -> None:
        self.run(f"filling {megabytes} MB", "POST", range(self.keys_for(megabytes)))

    def verify(self, owner: Node | None = None) -> None:
        """Reads all keys. With `owner` they come from that node's copy, because the others are drained first."""
        for node in self.cluster.live():
            if owner and node is not owner:
                self.cluster.ask("ctl", "drain", node.name)
        self.run("reading all", "GET", sorted(self.written.keys() - {OTHER_KEY}))
        self.expect_no_problems()

    def expect_no_problems(self) -> None:
        large = [f"{node.name} took {node.peak_bytes() // 10**6} MB" for node in self.cluster.nodes if node.peak_bytes() > MEMORY_LIMIT_BYTES]
        expect(not large and not self.problems, "\n".join(large + self.problems[:20]))
