"""The faults. Each leaves a majority that can talk, so service must return while it lasts, and again through all nodes afterwards."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from random import Random

from ..cluster import Node, crash
from ..commands import Failed, expect
from .clients import Clients
from .proxies import Proxies

# A blob has 400 kB, so a member lacks 6 MB of the log, or 10 MB of entities.
MISSED_BLOBS = 15
TRANSFERRED_BLOBS = 25
# The log is purged after 64 MiB. This is several times as much.
MAX_OVERWRITES = 1_000
# A member that has received this much is catching up, and still far behind.
BEGUN_BYTES = 1_000_000


@dataclass
class Drill:
    cluster: Proxies
    clients: Clients
    random: Random
    # Each fault lasts for so many successful reads after service has returned.
    reads: int

    def say(self, text: str) -> None:
        print(f"{self.clients.now():6.1f} s  {text}", flush=True)

    def describe(self, node: Node) -> str:
        return f"the {'leader' if node is self.cluster.leader() else 'follower'} {node.name}"

    def follower(self) -> Node:
        return self.random.choice(self.cluster.followers())

    def member(self) -> Node:
        """The leader half of the time. The seed chooses a role, because it cannot choose the leader."""
        return self.random.choice([self.cluster.leader(), self.follower()])

    def expect_service(self, nodes: Sequence[Node]) -> None:
        self.clients.await_service(nodes)
        self.say(f"  service through {', '.join(node.name for node in nodes)}")
        self.clients.await_reads(self.reads)

    @contextmanager
    def fault(self, description: str) -> Iterator[None]:
        """Afterwards it starts the members that are down, and waits until all nodes serve again."""
        self.say(description)
        phase = "during"
        try:
            yield
            phase = "after"
            self.cluster.launch(*(node for node in self.cluster.nodes if node not in self.cluster.live()))
            self.cluster.await_serving(*self.cluster.nodes)
            self.clients.await_service(self.cluster.all_nodes())
        except Failed as failure:
            raise Failed(f"{phase} the fault '{description}': {failure}") from None
        self.say("  repaired; service through all nodes")

    def cut(self, description: str, links: Sequence[tuple[Node, Node]], serving: Sequence[Node]) -> None:
        with self.fault(description), self.cluster.network.cut((source.host, destination.host) for source, destination in links):
            self.expect_service(serving)

    def kill(self, node: Node) -> None:
        with self.fault(f"kill -9 of {self.describe(node)}"):
            crash(node)
            self.expect_service(self.cluster.all_but(node))


def both_ways(node: Node, others: Sequence[Node]) -> list[tuple[Node, Node]]:
    return [link for other in others for link in ((node, other), (other, node))]


def one_way_cut(drill: Drill) -> None:
    """A member cannot send to the other nodes. Then one cannot receive from them."""
    others = drill.cluster.all_but(node := drill.member())
    drill.cut(f"{drill.describe(node)} cannot send", [(node, other) for other in others], others)
    others = drill.cluster.all_but(node := drill.member())
    drill.cut(f"{drill.describe(node)} cannot receive", [(other, node) for other in others], others)


def two_way_cut(drill: Drill) -> None:
    """A member is cut off from all other nodes."""
    others = drill.cluster.all_but(node := drill.member())
    drill.cut(f"{drill.describe(node)} is cut off from all nodes", both_ways(node, others), others)


def cut_link(drill: Drill) -> None:
    """Two members cannot talk to each other, but both reach the third."""
    first = drill.member()
    second = drill.random.choice([node for node in drill.cluster.followers() if node is not first])
    description = f"{drill.describe(first)} is cut off from {drill.describe(second)}"
    drill.cut(description, both_ways(first, [second]), drill.cluster.all_but(first, second))


def cut_from_members(drill: Drill) -> None:
    """Each member in turn is cut off from the other members, but not from the gateway."""
    # In turn, because the gateway may depend on any one of them.
    for node in drill.random.sample(drill.cluster.nodes, len(drill.cluster.nodes)):
        links = both_ways(node, drill.cluster.all_but(node, drill.cluster.gateway))
        drill.cut(f"{drill.describe(node)} is cut off from the members, but not from the gateway", links, drill.cluster.all_but(node))


def return_over_slow_link(drill: Drill, behind: Node, has_begun: Callable[[int], bool]) -> None:
    """Starts a member, and kills another as soon as `has_begun` holds for the bytes that the first has received."""
    cluster, leader = drill.cluster, drill.cluster.leader()
    victim = drill.random.choice([leader, *cluster.all_but(leader, behind, cluster.gateway)])
    description = drill.describe(victim)
    with cluster.network.slowed(behind.host) as received:
        cluster.launch(behind)
        cluster.until(f"{behind.name} to begin catching up", lambda: has_begun(received()))
        crash(victim)
        drill.say(f"  kill -9 of {description}; {behind.name} has received {received() / 1e6:.1f} MB")
        try:
            drill.expect_service(cluster.all_but(victim))
        finally:
            drill.say(f"  {behind.name} has received {received() / 1e6:.1f} MB")


def slow_link(drill: Drill) -> None:
    """A member returns over a slow link. While it catches up from the log, another is killed, so the majority needs it."""
    cluster, behind = drill.cluster, drill.follower()
    with drill.fault(f"{drill.describe(behind)} is killed, and catches up from the log over a slow link"):
        crash(behind)
        drill.clients.await_service(cluster.all_but(behind))
        if cluster.store == "log":
            drill.clients.store_blobs(cluster.leader(), range(MISSED_BLOBS))
            return_over_slow_link(drill, behind, lambda received: received > BEGUN_BYTES)
        else:
            # The values are in PostgreSQL, so the member can miss only a little.
            return_over_slow_link(drill, behind, lambda _: behind.probe("/status") is not None)


def slow_transfer(drill: Drill) -> None:
    """The same for a member that has missed more than the log keeps, and so receives the entities. Only with the log as the store."""
    cluster, behind = drill.cluster, drill.follower()
    if cluster.store != "log":
        return
    with drill.fault(f"{drill.describe(behind)} is killed, and receives the entities over a slow link"):
        crash(behind)
        drill.clients.await_service(cluster.all_but(behind))
        needed = {file for node in cluster.live() for file in node.files("*.log")}
        # The same keys again and again, so that the log grows and the transfer stays short.
        overwrites = (number % TRANSFERRED_BLOBS for number in range(MAX_OVERWRITES))
        drill.clients.store_blobs(cluster.leader(), takewhile(lambda _: any(map(Path.exists, needed)), overwrites))
        expect(not any(map(Path.exists, needed)), "the log was not purged")
        drill.say(f"  the log no longer has what {behind.name} needs")
        return_over_slow_link(drill, behind, lambda received: received > BEGUN_BYTES and bool(behind.files("entities.partial")))


def sick_member(drill: Drill) -> None:
    """A member's link stays slower than the writes, or it stays cut off from PostgreSQL. Reports how long keys waited."""
    cluster, sick, gateway = drill.cluster, drill.follower(), drill.cluster.gateway
    is_log = cluster.store == "log"
    condition = "slow-link" if is_log else "slow-store"
    with drill.fault(f"{drill.describe(sick)} stays sick with {condition}"), ExitStack() as sickness:
        cluster.until("a settled cluster", lambda: all(map(Node.is_settled, cluster.nodes)))
        longest_wait = sickness.enter_context(drill.clients.timing_lists(gateway))
        if is_log:
            sickness.enter_context(cluster.network.slowed(sick.host))
            sickness.enter_context(drill.clients.flooding(gateway))
        else:
            sickness.enter_context(cluster.network.cut_from_store(sick.host))
        cluster.until(f"{sick.name} to report {condition}", lambda: f'"{condition}"' in (sick.probe("/status") or ""))
        expect(sick.probe("/readyz") is None, f"{sick.name} is ready")
        drill.expect_service(cluster.all_nodes())
        drill.say(f"  keys waited for at most {longest_wait():.1f} s")


def kill_follower(drill: Drill) -> None:
    """A follower and its program are killed, and start again."""
    drill.kill(drill.follower())


def kill_leader(drill: Drill) -> None:
    """The same for the leader."""
    drill.kill(drill.cluster.leader())


def graceful_stop(drill: Drill) -> None:
    """A member leaves on SIGTERM, and starts again."""
    node = drill.member()
    with drill.fault(f"SIGTERM to {drill.describe(node)}"):
        drill.cluster.stop(node)
        drill.expect_service(drill.cluster.all_but(node))


FAULTS: dict[str, Callable[[Drill], None]] = {
    fault.__name__.replace("_", "-"): fault
    for fault in (one_way_cut, two_way_cut, cut_link, cut_from_members, slow_link, slow_transfer, sick_member, kill_follower, kill_leader, graceful_stop)
}
