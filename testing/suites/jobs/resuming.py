"""Lets many jobs charge a card and then fail to ship, and resumes them with `funk state retry` while nodes and that command are killed.

Each job must charge once. It must ship under one id, which its failed tries had too, and commit one shipment.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from ..arguments import absolute, parser_of, require_program
from ..client import retried
from ..cluster import Cluster, Node, crash
from ..commands import expect
from ..processes import Process, kill
from .event_file import EventFile
from .proxies import listed_jobs, software, started

PROGRAM = Path(__file__).with_name("orders.mjs")
CLIENTS = 16
# Each round waits for this share of the shipments, before its kills and again after them.
SHARE = 0.02
# In seconds: how long resuming would take without kills.
DURATION = 100
PRINTED_KEYS = 10


class Drill:
    def __init__(self, cluster: Cluster, count: int) -> None:
        self.cluster, self.keys = cluster, [f"k{number}" for number in range(count)]
        self.folder = cluster.folder / "shared"
        self.events = EventFile(cluster)
        # The ids of the calls, by effect and key.
        self.ids = defaultdict[str, defaultdict[str, list[str]]](lambda: defaultdict(list))
        self.command: Process | None = None

    def count(self, effect: str) -> int:
        """How many jobs have had this effect."""
        for sort, key, id in self.events.read():
            self.ids[sort][key].append(id)
        return len(self.ids[effect])

    def await_count(self, what: str, count: Callable[[], int], target: int) -> None:
        """The timeout begins anew whenever the count rises."""
        while (reached := count()) < target:
            self.cluster.until(f"more than {reached} {what}", lambda: count() > reached)

    def request_all(self, method: str) -> list[str]:
        ports = [node.port for node in self.cluster.nodes]

        def send(number: int) -> str:
            key, first = self.keys[number], number % len(ports)
            headers = [f"Idempotency-Key: start-{key}"] * (method == "POST")
            response = retried(ports[first:] + ports[:first], f"/strict/{key}", headers, method)
            expect(response.status == 200, f"{method} for {key}: {response.status} {response.text}")
            return response.text

        with ThreadPoolExecutor(CLIENTS) as pool:
            return list(pool.map(send, range(len(self.keys))))

    def count_failed(self) -> int:
        return len(listed_jobs(self.cluster, "--failed", "--job", "fulfil", "--allow-unknown", "--error", "the carrier is down"))

    def fail_all(self) -> None:
        self.request_all("POST")
        self.await_count("refusals", lambda: self.count("refusal"), len(self.keys))
        self.await_count("failed jobs", self.count_failed, len(self.keys))
        # A node that loses its lease on a busy machine may repeat a charge before its result is stored. Resuming must repeat none.
        self.count("charge")
        self.ids["early charge"] = self.ids.pop("charge")

    def resume(self) -> int:
        """Starts the command unless it runs or has succeeded, as an operator would. Returns the number of jobs that have shipped."""
        if not self.command or self.command.poll():
            rate = max(1, len(self.keys) // DURATION)
            self.command = self.cluster.spawn("retry", self.cluster.command("state", "retry", "--failed", "--job", "fulfil", "--allow-unknown", "--rate", str(rate)))
            self.command.is_watched = False
        return self.count("shipment")

    def advance(self, share: float) -> None:
        self.await_count("shipments", self.resume, min(len(self.keys), self.count("shipment") + max(1, int(share * len(self.keys)))))

    def interrupt(self, name: str, nodes: list[Node]) -> None:
        """Kills these nodes under the command, and later the command."""
        self.advance(SHARE)
        if nodes:
            crash(*nodes)
            self.cluster.start(*nodes)
            self.advance(SHARE)
        assert self.command
        kill(self.command)
        print(f"{self.count('shipment')} have shipped after a kill of {name}", flush=True)

    def resume_all(self) -> None:
        cluster = self.cluster
        (self.folder / "carrier-is-up").touch()
        self.interrupt("the command", [])
        expect(self.count_failed(), "the command had resumed all jobs before its first kill")
        for _ in range(2):
            self.interrupt("the leader and the command", [cluster.leader()])
            leader = cluster.leader()
            self.interrupt("a follower and the command", [next(node for node in cluster.nodes if node is not leader)])
            self.interrupt("all nodes and the command", cluster.nodes)
        self.advance(1)
        cluster.until("the end of all jobs", lambda: not listed_jobs(cluster))

    def check(self) -> None:
        self.count("shipment")
        ids, problems = self.ids, defaultdict[str, list[str]](list)
        for key, committed in zip(self.keys, self.request_all("GET"), strict=True):
            if len({*ids["early charge"][key]}) != 1 or ids["charge"][key]:
                problems["has not charged once"].append(key)
            if len({*ids["refusal"][key], *ids["shipment"][key]}) != 1:
                problems["has shipped under another id"].append(key)
            if committed != "1":
                problems[f"has committed {committed} shipments"].append(key)
        expect(not problems, "\n".join(f"each of {len(keys)} jobs {problem}: {keys[:PRINTED_KEYS]}" for problem, keys in problems.items()))
        tries = Counter(map(len, ids["shipment"].values()))
        print(f"{len(self.keys)} jobs have charged once and shipped once; {len(self.keys) - tries[1]} have repeated a try that a kill had cut off")


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("funk", type=absolute, help="the program")
    parser.add_argument("--count", type=int, default=10_000, help="the number of jobs (default: %(default)s)")
    options = parser.parse_args()
    require_program(parser, options.funk)
    with started(software(options.funk, "typescript", None, PROGRAM)) as cluster:
        drill = Drill(cluster, options.count)
        drill.fail_all()
        print(f"{options.count} jobs have failed", flush=True)
        drill.resume_all()
        drill.check()


if __name__ == "__main__":
    main()
