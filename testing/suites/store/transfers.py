"""Checks of nodes that join or catch up."""

import dataclasses
import re
from concurrent.futures import ThreadPoolExecutor

from ..cluster import Node, crash
from ..commands import expect
from .load import Load, random_keys
from .machine import occupied, resize, slow_link
from .proxies import Proxies, Settings, running

RECEIVING = "receiving the entities"
SLOWED = "writes are slowed down"
VALUE_BYTES = 500_000


def fail_over(cluster: Proxies, load: Load, node: Node) -> None:
    """Kills a node, and waits until the others have its shards."""

    def held() -> int:
        return sum(other.metric("funk_shards_held") for other in cluster.live())

    shards = held()
    load.avoid(node)
    crash(node)
    cluster.until("its shards to move", lambda: held() >= shards)


def far_behind(settings: Settings) -> None:
    """A node that is too far behind for the log catches up without room for a second copy."""
    with running(settings, 3, 2048) as cluster:
        load = Load(cluster, VALUE_BYTES)
        load.fill(400)
        leader = cluster.leader()
        behind = next(node for node in cluster.nodes if node is not leader)
        fail_over(cluster, load, behind)
        load.run("the first missed writes", "POST", range(0, 800, 20))
        needed = leader.files("*.log")
        load.run("writes until those are purged", "POST", random_keys(20, lambda: bool(needed & leader.files()) and not load.problems))
        # On this disk the reserve is less than what stays free.
        resize(behind.disk, 1024)
        with occupied(behind.disk, (leader.stored_bytes() >> 20) - 10):
            cluster.serve(behind)
            load.verify(behind)


def crashed_leader(settings: Settings) -> None:
    """A leader that has crashed catches up from the log, although its successor has taken a snapshot."""
    with running(dataclasses.replace(settings, log_filter="info,openraft=error"), 3, 2048) as cluster:
        load = Load(cluster, VALUE_BYTES)
        # Just enough for a snapshot, so that the log is short afterwards.
        load.fill(68)
        cluster.until("the logs to be purged", lambda: not any(node.files("*-0000000000.log") for node in cluster.nodes))
        old = cluster.leader()
        fail_over(cluster, load, old)
        new = cluster.leader()
        earlier = new.files("*.snapshot")
        keys = random_keys(1_000, lambda: new.files("*.snapshot") == earlier and not load.problems)
        load.run("small writes until a snapshot", "POST", (1_000 + key for key in keys), 10)
        load.run("small writes while the log may be purged", "POST", range(1_000, 4_000), 10)
        cluster.serve(old)
        expect(RECEIVING not in cluster.log(old.name), "the former leader needed a transfer")
        load.verify(old)


def interrupted_transfer(settings: Settings) -> None:
    """A transfer shows its progress, and continues through a change of leader and a restart of the receiver."""
    with running(settings, 3, 2048) as cluster:
        load = Load(cluster, VALUE_BYTES)
        load.fill(210)
        first, new = cluster.leader(), cluster.add_node(2048)
        second, stored = next(node for node in cluster.nodes if node is not first), first.stored_bytes()
        with slow_link(new.peer_port, 6) as received:
            cluster.launch(new)
            cluster.until("a third to arrive", lambda: received() > stored / 3)
            silent = [node for node in cluster.nodes if RECEIVING not in cluster.attempt("status", via=node).stdout]
            load.problems += [f"the status of {node.name} does not show the transfer" for node in silent]
            cluster.until("half to arrive", lambda: received() > stored / 2)
            cluster.ask("ctl", "step-down", "--to", second.name)
            cluster.until("most to arrive", lambda: received() > 0.85 * stored)
            expect(not new.serves(), "the transfer has ended before the restart")
            log_bytes = second.disk_bytes("*.log")
            crash(new)
            cluster.serve(new)
            # Beginning again at either point would add at least half of the store.
            if received() > 1.3 * stored + log_bytes:
                load.problems.append(f"{received() >> 20} MiB were sent for a store of {stored >> 20} MiB")
        for node, line in (new, rf"{RECEIVING}: \d+ % of \d+ MiB"), (first, "sending the entities"), (second, "sending the entities"):
            if not re.search(line, cluster.log(node.name)):
                load.problems.append(f"the log of {node.name} lacks `{line}`")
        load.verify(new)


def writes_outrun_link(settings: Settings) -> None:
    """Writes that are faster than the link of a new node are slowed down until it has joined, and the status says so."""
    with running(settings, 3, 2048) as cluster:
        load = Load(cluster, VALUE_BYTES)
        load.fill(100)
        new = cluster.add_node(2048)

        def join() -> None:
            cluster.launch(new)
            cluster.until("the status to explain the limit", lambda: SLOWED in cluster.attempt("status", via=cluster.nodes[0]).stdout)
            cluster.await_serving(new)

        with slow_link(new.peer_port, 5), ThreadPoolExecutor(1) as pool:
            joined = pool.submit(join)
            load.run("writes until the node has joined", "POST", random_keys(200, lambda: not joined.done()), is_keyed=True)
            joined.result()
        load.verify(new)


CHECKS = [far_behind, crashed_leader, interrupted_transfer, writes_outrun_link]
