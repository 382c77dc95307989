"""A large store on default settings: it is filled, a node is killed, and another is replaced under writes."""

import itertools
import random
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from ..cluster import Node, crash
from ..commands import expect, output
from .load import Load, random_keys
from .proxies import Proxies, Settings, running

PHASE_SECONDS = 20
SMALL_STORE_MEGABYTES = 10


def within(seconds: float) -> Callable[[], bool]:
    end = time.monotonic() + seconds
    return lambda: time.monotonic() < end


def replace(cluster: Proxies, load: Load, keys: int, megabytes_per_second: float) -> Node:
    """Adds a fourth node, and then removes an old one, which it returns. In this order the leader's crash leaves a quorum."""
    stored, new = cluster.nodes[0].stored_bytes(), cluster.add_node()
    mean_megabytes, started = statistics.mean(load.sizes) / 1e6, time.monotonic()
    overwritten = list[int]()

    def paced(continues: Callable[[], bool]) -> Iterator[int]:
        for key in random_keys(keys, continues):
            time.sleep(max(0, started + len(overwritten) * mean_megabytes / megabytes_per_second - time.monotonic()))
            overwritten.append(key)
            yield key

    def write_during(phase: str, step: Callable[[], None]) -> None:
        with ThreadPoolExecutor(1) as pool:
            done = pool.submit(step)
            load.run(phase, "POST", paced(lambda: not done.done()), is_keyed=True)
            done.result()

    def begin() -> None:
        cluster.launch(new)
        cluster.until("a third to arrive", lambda: new.disk_bytes() > stored / 3)

    def kill_leader() -> None:
        leader = cluster.leader()
        load.avoid(leader)
        expect(not new.serves(), "the transfer has ended before the kill: raise --megabytes")
        crash(leader)
        cluster.leader()
        cluster.launch(leader)
        cluster.until("the former leader to own shards", lambda: leader.metric("funk_shards_held"))
        load.gateways.append(leader)

    def retire() -> None:
        load.avoid(old)
        cluster.stop(old)
        cluster.await_serving(*cluster.live())

    old = cluster.nodes[0]
    # Separate phases keep the stall of the failover apart from those of the transfer.
    write_during("a new node receives a third", begin)
    write_during("the leader is killed and restarted", kill_leader)
    write_during("the new node receives the rest", lambda: cluster.await_serving(new))
    took = time.monotonic() - started
    rate = len(overwritten) * mean_megabytes / took
    print(f"the new node serves after {took:.0f} s, under writes of {rate:.1f} MB/s")
    if rate < 0.9 * megabytes_per_second:
        load.problems.append(f"the writes reached only {rate:.1f} MB/s")
    write_during("an old node leaves", retire)
    continues = within(PHASE_SECONDS)
    random.shuffle(overwritten)
    load.run("reads of what was written meanwhile", "GET", itertools.takewhile(lambda _: continues(), overwritten))
    return old


def measure(settings: Settings, sizes: list[int], megabytes_per_second: float, keyed_minutes: float) -> None:
    with running(settings, 3) as cluster:
        load, last = Load(cluster, *sizes), cluster.nodes[-1]
        keys = load.keys_for(settings.megabytes)
        small = load.run("random writes to 10 MB", "POST", random_keys(load.keys_for(SMALL_STORE_MEGABYTES), within(PHASE_SECONDS)))
        load.fill(settings.megabytes)
        large = load.run("random writes to all", "POST", random_keys(keys, within(PHASE_SECONDS)))
        print(f"that is {large / small:.2f} of the rate with 10 MB")
        # Before the kill, which may expire leases.
        load.problems += [line for node in cluster.nodes for line in cluster.log(node.name).splitlines() if "lease expired" in line]

        crash(last)
        started = time.monotonic()
        cluster.serve(last)
        print(f"after kill -9 a node serves in {time.monotonic() - started:.1f} s")

        old = replace(cluster, load, keys, megabytes_per_second)
        print(f"the directories take {[node.disk_bytes() // 10**6 for node in cluster.nodes]} MB")
        load.run("random reads", "GET", random_keys(keys, within(PHASE_SECONDS / 2)))
        load.run("keyed writes of 100 B", "POST", random_keys(1_000, within(keyed_minutes * 60)), 100, is_keyed=True)
        started = time.monotonic()
        output(settings.funk, "inspect", "--data-dir", old.directory)
        print(f"funk inspect takes {time.monotonic() - started:.0f} s")
        load.expect_no_problems()
