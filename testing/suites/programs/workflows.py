"""Runs the scenarios of workflow_scenarios.py against one program on three nodes: once undisturbed, and once with a crash at each point.

A point is a request of a job to the outside service, which this script plays. The programs make one at the start of each attempt, and
after each step and wait. The request of an action has two: before and after its effect. So one lies between any two commits.
Each point has a key of its own, which stops there, so that one kill of all nodes serves them all.
"""

import argparse
import collections
import contextlib
import http.server
import itertools
import os
import random
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from ..client import UNAVAILABLE, request
from ..cluster import Cluster, Node, crash
from ..commands import Argument, Failed, expect
from ..processes import TIMEOUT, Command, Process, until
from ..seeds import seed_random
from .workflow_scenarios import SCENARIOS

# For so many attempts a program plays an older version of itself. That is more than a job may use up.
OLD_ATTEMPTS = 5
IDEMPOTENCY_KEYS = itertools.count()


class Flow:
    """One run of a scenario, and the outside service as that sees it."""

    def __init__(self, name: str, stop_at: int | None = None) -> None:
        self.name, self.scenario, self.stop_at, self.key = name, SCENARIOS[name], stop_at, f"{name}-{random.getrandbits(32):08x}"
        self.changed = threading.Condition()
        self.points, self.is_stopped = 0, False
        # Each effect with its id. The service takes a repeated id for the same request.
        self.effects = list[tuple[str, str]]()
        self.accepted, self.declined = collections.Counter[str](), collections.Counter[str]()
        flows[self.key] = self

    def names(self) -> list[str]:
        return [name for name, _ in self.effects]

    def passes_point(self) -> bool:
        self.points += 1
        self.is_stopped |= self.points - 1 == self.stop_at and not crashed.is_set()
        return crashed.is_set() or not self.is_stopped

    def serve(self, name: str, id: str) -> int | None:
        """The status of the response, or None if there is to be none."""
        with self.changed:
            if name == "old":
                self.accepted[name] += 1
                return 402 if self.accepted[name] <= OLD_ATTEMPTS else 200
            if not self.passes_point() or name == "hang":
                return None
            if name == "point":
                return 200
            # A card works again once the customer has paid in another way, so a step that runs again charges twice.
            is_empty = name.startswith("card") and not {"backup", "remind-1"} & {*self.names()}
            is_declined = is_empty or (name.startswith("flaky") and not self.declined[name])
            (self.declined if is_declined else self.accepted)[name] += 1
            if not is_declined and (name, id) not in self.effects:
                self.effects.append((name, id))
                self.changed.notify_all()
            return None if not self.passes_point() or name == "reserve" else 402 if is_declined else 200

    def ask(self, cluster: Cluster, verb: str, name: str = "-") -> str:
        headers, nodes, replies = [f"Idempotency-Key: {next(IDEMPOTENCY_KEYS)}"], itertools.cycle(cluster.nodes), list[str]()

        def succeeds() -> bool:
            response = request(next(nodes).port, f"/flows/{self.key}/{self.name}/{verb}/{name}", headers, "GET" if verb == "result" else "POST")
            expect(response.status in (200, *UNAVAILABLE), f"{self.key}: {verb} got {response.status} {response.text}")
            replies.append(response.text)
            return response.status == 200 and response.text != "running"

        until(f"{verb} of {self.key}", succeeds)
        return replies[-1]

    def run(self, cluster: Cluster, attempts: int, is_disturbed: bool) -> None:
        try:
            self.ask(cluster, "start", str(attempts))
            for verb, name in (order.split() for order in self.scenario.script.split(",") if order):
                if verb != "await":
                    expect(self.ask(cluster, verb, name) == "true", f"{verb} {name} was refused")
                    continue
                with self.changed:
                    expect(self.changed.wait_for(lambda: name in self.names(), 2 * TIMEOUT), f"{name} never happened")
            if self.stop_at is not None:
                crashed.wait(2 * TIMEOUT)
            self.check(self.ask(cluster, "result"), self.ask(cluster, "unread"), is_disturbed)
        except Failed as failure:
            raise Failed(f"{self.key}, stopped at {self.stop_at}, with the effects {self.names()}: {failure}") from None

    def check(self, outcome: str, unread: str, is_disturbed: bool) -> None:
        wanted, names, ids = self.scenario, iter(self.names()), dict(self.effects)
        groups = ["+".join(sorted(itertools.islice(names, group.count("+") + 1))) for group in wanted.effects.split()]
        expect(wanted.outcome in outcome, f"the outcome is {outcome!r}")
        expect([*groups, *names] == wanted.effects.split(), f"expected {wanted.effects}")
        expect(unread == wanted.unread, f"the unread signals are {unread!r}")
        expect(ids.get("reserve") == ids.get("undo-reserve"), "the compensation has another id")
        if not is_disturbed:
            expect(all(self.accepted[name] == 1 for name in ids), f"steps have run again: {self.accepted}")
            expect(self.declined == wanted.declined, f"these were declined: {self.declined}")


flows = dict[str, Flow]()
crashed = threading.Event()


class Outside(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        key, name, id = self.path[1:].split("/")
        with contextlib.suppress(ConnectionError):
            if status := flows[key].serve(name, id):
                self.wfile.write(b"HTTP/1.1 %d -\r\nconnection: close\r\ncontent-length: 0\r\n\r\n" % status)
            else:
                self.rfile.read()


class Embedded(Cluster):
    """Copies of a Rust program, which needs no proxy. The program takes the place of `funk`, and the `operator` runs the commands."""

    def __init__(self, funk: Argument, program: Command = (), *flags: str, operator: Argument = "funk") -> None:
        super().__init__(funk, program, *flags)
        self.operator = operator

    def command(self, *words: Argument, via: Node | None = None) -> Command:
        return [self.operator, *super().command(*words, via=via)[1:]]

    def spawn_node(self, node: Node) -> Process:
        variables = {f"FUNK_{name.upper().replace('-', '_')}": value for name, value in self.settings_of(node).items()}
        return self.spawn(node.name, [self.funk, *self.flags], variables)


def crash_at_each_point(cluster: Cluster, pool: ThreadPoolExecutor) -> None:
    calm = [*map(Flow, SCENARIOS)]
    list(pool.map(lambda flow: flow.run(cluster, 4, False), calm))
    stopping = [Flow(flow.name, point) for flow in calm for point in range(flow.points)]
    runs = pool.map(lambda flow: flow.run(cluster, 4, True), stopping)
    # A job that finds its signal at once passes fewer points.
    until("all jobs to stop", lambda: all(flow.is_stopped or (flow.points and flow.ask(cluster, "has") == "false") for flow in stopping))
    crash(*cluster.nodes)
    crashed.set()
    cluster.launch(*cluster.nodes)
    list(runs)
    print(f"{len(calm)} scenarios hold, also with a crash at each of {sum(flow.is_stopped for flow in stopping)} points")


def disturb_nodes(cluster: Cluster, pool: ThreadPoolExecutor) -> None:
    is_over = threading.Event()

    def repeat(name: str) -> int:
        count = 0
        while not is_over.is_set():
            Flow(name).run(cluster, 100, True)
            count += 1
        return count

    runs = pool.map(repeat, ["billing", "agent"] * 4)
    try:
        for node in cluster.nodes:
            crash(node)
            cluster.start(node)
        cluster.rolling_restart()
    finally:
        is_over.set()
    print(f"{sum(runs)} billing flows and agents are exact through a kill and a restart of each node")


def main() -> None:
    parser = argparse.ArgumentParser(prog=".ci/tool programs.workflows", description=__doc__)
    parser.add_argument("--funk", help="run the program behind this proxy")
    parser.add_argument("--chaos", action="store_true", help="then run billing flows and agents while each node is killed and restarted")
    parser.add_argument("program", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    if not options.program:
        parser.error("the program is missing")
    # The keys decide which node runs each job.
    seed_random(default=0)
    service = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Outside)
    service.socket.listen(1024)
    threading.Thread(target=service.serve_forever, daemon=True).start()
    # A failover on a busy machine would disturb the runs that are to have no crash.
    variables = {"OUTSIDE": str(service.server_port), "FUNK_FAILOVER": "3", "FUNK_SHARDS": "16"}
    if store := os.environ.get("FUNK_STATE"):
        variables["FUNK_STATE"] = store
    if options.funk:
        # All stopped jobs run at once.
        flags = ["--state", store or "log", "--route", "/flows/{key} kind=flow", "--job-concurrency", "500", "--no-shedding", "--hang-timeout", "60"]
        running = Cluster.running(options.funk, options.program, *flags, env=variables)
    else:
        running = Embedded.running(options.program[0], (), *options.program[1:], env=variables)
    try:
        with running as cluster:
            pool = ThreadPoolExecutor(500)
            crash_at_each_point(cluster, pool)
            if options.chaos:
                disturb_nodes(cluster, pool)
    except (Failed, KeyboardInterrupt) as failure:
        sys.stdout.flush()
        print(f"FAILED: {str(failure) or 'interrupted'}", file=sys.stderr, flush=True)
        # A normal exit would wait until the other runs have timed out.
        os._exit(1)


if __name__ == "__main__":
    main()
