"""Clients that append, read and transfer through all nodes, and record what they see."""

import http.client
import itertools
import json
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from random import Random

from ..client import Response, clients, request
from ..cluster import Node
from ..commands import Failed
from .history import Account, Outcome, Read, Write, check_accounts, check_list, unmatched
from .proxies import Proxies

# With so many, each member almost certainly owns some.
LISTS = [f"/lists/{number}" for number in range(16)]
ACCOUNTS = [str(number) for number in range(8)]
CLIENTS_PER_NODE = 3
PAUSE_SECONDS = 0.06
# A client gives up on a request after this time. The proxies may still execute it.
REQUEST_TIMEOUT = 3
BLOB_BYTES = 400_000
FLOOD_WRITERS = 16
FLOOD_BYTES = 100_000
FLOOD_PAUSE_SECONDS = 0.4
TIMED_PAUSE_SECONDS = 0.2


class Clients:
    def __init__(self, cluster: Proxies, seed: str) -> None:
        self.cluster, self.nodes = cluster, cluster.all_nodes()
        self.randoms = [Random(f"{seed} {number}") for number in range(CLIENTS_PER_NODE * len(self.nodes))]
        self.began = time.monotonic()
        self.numbers = itertools.count(1)
        self.appends = {path: list[Write]() for path in LISTS}
        self.reads = {path: list[Read]() for path in LISTS}
        self.transfers = list[Write]()
        # For each node, the owner that its last response for a list has named.
        self.owners = {node: dict[str, str]() for node in self.nodes}

    def now(self) -> float:
        return time.monotonic() - self.began

    def send(self, node: Node, method: str, target: str, headers: Sequence[str] = ()) -> Response | Outcome:
        """Returns a successful response, or what is known about a failed request."""
        try:
            response = request(node.port, target, headers, method, host=node.host, timeout=REQUEST_TIMEOUT)
        except ConnectionRefusedError:
            return Outcome.REJECTED
        except (OSError, http.client.HTTPException):
            return Outcome.UNKNOWN
        if response.status != 200:
            return Outcome.REJECTED if response.headers["funk-executed"] == "no" else Outcome.UNKNOWN
        self.owners[node][target.partition("?")[0]] = response.headers["funk-owner"]
        return response

    def write(self, path: str, via: Sequence[Node], query: str = "", *, repeats_success: bool = False) -> Write:
        """Tries the nodes in turn. With more than one, the request has an idempotency key."""
        number, start, outcome, tried = next(self.numbers), self.now(), Outcome.REJECTED, []
        target, headers = f"{path}?number={number}{query}", [f"Idempotency-Key: {number}"] if len(via) > 1 else []
        for node in via:
            tried.append(node.name)
            result = self.send(node, "POST", target, headers)
            if isinstance(result, Response):
                outcome = Outcome.ACKNOWLEDGED
                break
            if result is Outcome.UNKNOWN:
                outcome = result
        write = Write(number, outcome, start, self.now(), " and ".join(tried))
        # A client does this if the response is lost on its way.
        if repeats_success and headers and outcome is Outcome.ACKNOWLEDGED:
            self.send(via[-1], "POST", target, headers)
        return write

    def read(self, path: str, node: Node) -> None:
        start = self.now()
        if isinstance(response := self.send(node, "GET", path), Response):
            self.reads[path].append(Read(json.loads(response.text), start, self.now(), node.name))

    def act(self, client: int) -> None:
        random, node = self.randoms[client], self.nodes[client % len(self.nodes)]
        # One client of each member keeps to that member's own lists, and retries nowhere else. When the member is cut off, the other
        # clients soon wait for unreachable owners. This one shows whether the member serves what it no longer owns.
        own = [path for path in LISTS if self.owners[node].get(path) == node.name] if client < len(self.nodes) else []
        path, choice = random.choice(own or LISTS), random.random()
        via = [node] if own or random.random() < 0.5 else [node, random.choice(self.nodes)]
        repeats_success = random.random() < 0.2
        if choice < 0.4:
            self.read(path, node)
        elif choice < 0.8 or own:
            self.appends[path].append(self.write(path, via, repeats_success=repeats_success))
        else:
            payer, payee = random.sample(ACCOUNTS, 2)
            query = f"&to={payee}&amount={random.randint(1, 100)}"
            self.transfers.append(self.write(f"/accounts/{payer}", via, query, repeats_success=repeats_success))

    def running(self) -> AbstractContextManager[object]:
        return clients(len(self.randoms), self.act, PAUSE_SECONDS)

    def await_service(self, nodes: Sequence[Node]) -> None:
        """Returns when each of these nodes has acknowledged a new append to each list."""

        def await_node(node: Node) -> None:
            pending = list(LISTS)

            def has_served_all() -> bool:
                while pending:
                    self.appends[pending[0]].append(write := self.write(pending[0], [node]))
                    if write.outcome is not Outcome.ACKNOWLEDGED:
                        return False
                    pending.pop(0)
                return True

            self.cluster.until(f"service through {node.name}", has_served_all)

        # Without waiting for the threads, an interrupt takes effect at once. They end with the cluster.
        pool = ThreadPoolExecutor(len(nodes))
        waits = [pool.submit(await_node, node) for node in nodes]
        pool.shutdown(wait=False)
        if failures := [str(error) for wait in waits if (error := wait.exception())]:
            raise Failed("; ".join(dict.fromkeys(failures)))

    def await_reads(self, count: int) -> None:
        """Lets the clients work until so many more of their reads have succeeded."""
        goal = self.read_count() + count
        self.cluster.until(f"{count} reads", lambda: self.read_count() >= goal)

    def read_count(self) -> int:
        return sum(map(len, self.reads.values()))

    def insist(self, node: Node, method: str, target: str) -> str:
        """Repeats a request until it succeeds, and returns the body."""

        def attempt() -> Response | None:
            return response if isinstance(response := self.send(node, method, target), Response) else None

        return self.cluster.until(f"{method} {target} through {node.name}", attempt).text

    def store_blobs(self, node: Node, keys: Iterable[int]) -> None:
        for key in keys:
            self.insist(node, "POST", f"/blobs/{key}?size={BLOB_BYTES}")

    def flooding(self, node: Node) -> AbstractContextManager[object]:
        """Writes about 3 MB/s through this node. Each writer keeps to its key, so one that waits for its owner holds up no other."""

        def store(writer: int) -> None:
            self.send(node, "POST", f"/blobs/{writer}?size={FLOOD_BYTES}")

        return clients(FLOOD_WRITERS, store, FLOOD_PAUSE_SECONDS)

    @contextmanager
    def timing_lists(self, node: Node) -> Iterator[Callable[[], float]]:
        """Keeps appending to each list through this node. Yields a function that returns the longest time that a list has gone without a success."""
        successes = [[self.now()] for _ in LISTS]

        def append(number: int) -> None:
            self.appends[LISTS[number]].append(write := self.write(LISTS[number], [node]))
            if write.outcome is Outcome.ACKNOWLEDGED:
                successes[number].append(self.now())

        with clients(len(LISTS), append, TIMED_PAUSE_SECONDS):
            yield lambda: max(later - earlier for times in successes for earlier, later in itertools.pairwise([*times, self.now()]))

    def summary(self) -> str:
        def counted(writes: Sequence[Write]) -> str:
            counts = Counter(write.outcome for write in writes)
            return ", ".join(f"{counts[outcome]} {outcome.value}" for outcome in Outcome)

        appends = [write for writes in self.appends.values() for write in writes]
        return f"{self.read_count()} reads; appends: {counted(appends)}; transfers: {counted(self.transfers)}"

    def violations(self) -> list[str]:
        """Reads the final state, and checks the history against it. The clients must have stopped."""
        fetch = partial(self.insist, self.cluster.nodes[0], "GET")
        found = [f"{path}: {each}" for path in LISTS for each in check_list(self.appends[path], self.reads[path], json.loads(fetch(path)))]
        # Lost messages would only add a long wait to this result.
        if found:
            return found

        def accounts() -> list[Account]:
            return [Account(**json.loads(fetch(f"/accounts/{name}"))) for name in ACCOUNTS]

        # The checker gets the state that has matched, because an abandoned transfer may still run. After a timeout it names what is missing.
        matched = None
        with suppress(Failed):
            matched = self.cluster.until("all messages", lambda: None if unmatched(state := accounts()) else state)
        return [f"/accounts: {each}" for each in check_accounts(self.transfers, matched or accounts())]
