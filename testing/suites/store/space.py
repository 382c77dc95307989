"""Checks of the space that the store takes, and of disks that are full."""

import contextlib
import dataclasses
import itertools
import json
import math
import random
import re
import subprocess
import time
import uuid
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from ..cluster import Node, crash
from ..commands import expect, run
from .load import Load, batch, random_keys
from .machine import free_mib, occupied, resize
from .program import request
from .proxies import Settings, running

BATCH_ROWS = 2_500
MAPS = 4
# Just above a power of two, where rounding up would waste most.
AWKWARD_BYTES = 66_000
# That of a disk of 1 GiB.
RESERVE_MIB = 256


def change_rows(node: Node, method: str, items: Sequence[int], text: str = "") -> set[int]:
    """Changes these items in each of the maps, and returns the statuses."""

    def change(key: int) -> set[int]:
        paths = [f"/maps/m/{item:06}" for item in items]
        return {batch(node, f"map{key}", method, paths[at : at + BATCH_ROWS], text) for at in range(0, len(paths), BATCH_ROWS)}

    with ThreadPoolExecutor(MAPS) as pool:
        return set[int]().union(*pool.map(change, range(MAPS)))


def grow(node: Node) -> int:
    """Writes a new key, and returns the status."""
    return request(node.port, "POST", f"/{uuid.uuid4()}/0/100")[0]


def exhaustion(settings: Settings) -> None:
    """On default settings, writes that fill the disks stop no node, and emptying the values makes room."""
    with running(dataclasses.replace(settings, flags=()), 3, 1024) as cluster:
        load, keys = Load(cluster, 120_000), itertools.count()
        load.run("filling the disks", "POST", itertools.takewhile(lambda _: not load.problems, keys))
        stored = next(keys)
        load.run("emptying the values", "POST", range(stored), 1)
        # Until here growth may be rejected as `Full`.
        load.problems = [problem for problem in load.problems if ": 507 " not in problem]
        load.run("writing half as much again", "POST", range(stored, stored * 3 // 2))
        load.expect_no_problems()


def deletions(settings: Settings) -> None:
    """Scattered deletions do not stop a node whose disk is nearly full."""
    with running(settings, 1, 512) as cluster:
        [node], items = cluster.nodes, range(125_000)
        expect(change_rows(node, "PUT", items, "x" * 100) == {200}, "the rows were not written")
        with occupied(node.disk, 100):
            cluster.until("growth to be rejected", lambda: grow(node) == 507)
            statuses = change_rows(node, "DELETE", random.Random(1).sample(items, len(items) // 3))
            print(f"the deletions got {statuses}, and left {free_mib(node.disk)} MiB free")
            cluster.expect_alive()
            expect({200} <= statuses <= {200, 503, 507}, "deletions must succeed, or some be rejected")
            crash(node)
            cluster.serve(node)
        cluster.until("growth to be accepted", lambda: grow(node) == 200)


def full_start(settings: Settings) -> None:
    """A node that starts on a full disk says how much to free, and runs with that much."""
    with running(settings, 1, 1024) as cluster:
        [node], load = cluster.nodes, Load(cluster, AWKWARD_BYTES)
        load.fill(30)
        load.expect_no_problems()
        crash(node)
        with occupied(node.disk, 0):
            cluster.launch(node)
            node.proxy.is_watched = False
            cluster.until("the node to exit", lambda: node.proxy.poll() is not None)
            freed_by_node = free_mib(node.disk)
        advice = re.findall(r"free at least (\d+) MiB", cluster.log(node.name))
        expect(advice, "the node does not say how much to free")
        with occupied(node.disk, freed_by_node + int(advice[-1])):
            cluster.serve(node)
            expect(all(request(node.port, "GET", path)[0] == 200 for path in load.written.values()), "a value is not served")
        cluster.until("growth to be accepted", lambda: grow(node) == 200)


def restore(settings: Settings) -> None:
    """`restore --replace` succeeds or changes nothing, whichever node is short of space."""
    with running(settings, 1, 1024) as source, running(settings, 3, 1024) as cluster:
        saved, load, backup = Load(source, AWKWARD_BYTES), Load(cluster, 10_000), source.folder / "backup"
        saved.fill(150)
        saved.expect_no_problems()
        source.ask("state", "backup", backup)
        mib = source.nodes[0].stored_bytes() >> 20
        crash(source.nodes[0])
        load.fill(1)
        # Far too little room on each node in turn, then about enough, and at last plenty.
        for room, node in itertools.product((0.3, 1.3, 4), cluster.nodes):
            with occupied(node.disk, RESERVE_MIB + int(room * mib)):
                # A node measures its disk every second, and does not show when it has.
                time.sleep(2)
                done = cluster.attempt("state", "restore", backup, "--replace", "--take-over")
            print(f"with room for {room} backups on {node.name}: {(done.stdout + done.stderr).strip()}")
            if done.returncode == 0:
                break
            load.verify()
        expect(done.returncode == 0, "a backup that fits was rejected")
        cluster.until("growth to be accepted", lambda: all(grow(node) == 200 for node in cluster.nodes * 5))
        load.written = saved.written
        load.verify()


def value_sizes(settings: Settings) -> None:
    """Values of 100 B to 132 kB take at most 1.3 times their counted size in the file, plus 32 MiB."""
    wasteful = []
    for size in 100, 1_400, 2_100, 4_100, 33_000, 66_000, 132_000:
        with running(settings, 1, 2048) as cluster:
            [node], lines, text = cluster.nodes, cluster.folder / "lines", "x" * size
            if size < 1_000:
                # So many entities would take minutes.
                expect(change_rows(node, "PUT", range(100_000), text) == {200}, "the rows were not written")
            else:
                lines.write_text("".join(f'{{"kind":"proxy","key":"k{key}","text":"{text}"}}\n' for key in range(10**8 // size)))
                cluster.ask("state", "import", lines)
            cluster.until("the metric to count them", lambda: cluster.nodes[0].stored_bytes() > 9 * 10**7)
            stored, taken = node.stored_bytes(), node.disk_bytes("entities*")
            print(f"values of {size} B: {stored >> 20} MiB take {taken >> 20} MiB, or {taken / stored:.2f} times as much", flush=True)
            if taken > 1.3 * stored + (32 << 20):
                wasteful.append(size)
    expect(not wasteful, f"values of {wasteful} B take too much space")


def advised_disk(settings: Settings) -> None:
    """Backup, restore, transfer and recovery work on disks of twice the store's size (--megabytes) plus 2 GiB."""
    with running(settings, 1, 2 * settings.megabytes + 2048) as cluster:
        [first], load, backup = cluster.nodes, Load(cluster, AWKWARD_BYTES), cluster.folder / "backup"
        load.fill(settings.megabytes)
        disk_mib = math.ceil(2 * first.stored_bytes() / 2**20) + 2048
        resize(first.disk, disk_mib)
        # As in the manifests.
        cluster.environment["TMPDIR"] = str(first.disk)
        with backup.open("wb") as output:
            subprocess.run(cluster.command("state", "backup", "-", via=first), stdout=output, env=cluster.environment, check=True)
        saved = dict(load.written)
        load.run("writes that the restore undoes", "POST", range(100))
        cluster.ask("state", "restore", backup, "--replace")
        second = cluster.add_node(disk_mib)
        cluster.serve(second)
        crash(first, second)
        run(settings.funk, "recover", "--data-dir", second.directory, "--force-new-cluster", "--yes")
        expect(free_mib(second.disk) >= min(1024, disk_mib // 4), "the recovery has taken the node's reserve")
        cluster.serve(second)
        load.written, load.gateways = saved, [second]
        load.verify()


def files_with(node: Node, text: str) -> list[str]:
    found = []
    for file in node.files():
        with contextlib.suppress(FileNotFoundError):
            if text.encode() in file.read_bytes():
                found.append(file.name)
    return found


def compact(settings: Settings) -> None:
    """`funk state compact` shrinks all files while the cluster serves, and erases deleted entities from them."""
    with running(settings, 3, 2048) as cluster:
        load, gateway, secret = Load(cluster, 200_000), cluster.nodes[0], "ann@example.org"

        def write_secret(key: str, repeats: int) -> None:
            for method, paths in ("PUT", ["", "/maps/m/a", f"/maps/m/{secret}"]), ("POST", ["/logs/l"]):
                expect(batch(gateway, key, method, paths, secret * repeats) == 200, f"{key} was not written")

        write_secret("small", 1)
        write_secret("large", 5_000)
        load.fill(100)
        cluster.until("the secret to reach the files", lambda: all("entities" in files_with(node, secret) for node in cluster.nodes))
        load.run("emptying most values", "POST", (key for key in range(load.keys_for(100)) if key % 10), 1)
        # This one is only in the log.
        write_secret("recent", 1)
        for key in "small", "large", "recent":
            expect(batch(gateway, key, "DELETE", [""]) == 200, f"{key} was not deleted")
        with ThreadPoolExecutor(1) as pool:
            done = pool.submit(cluster.attempt, "state", "compact", "--json")
            load.run("writes during the compaction", "POST", (1_000 + key for key in random_keys(100, lambda: not done.done())), 100)
        report = json.loads(done.result().stdout)
        expect(not any(node["error"] for node in report["nodes"]), f"a node was not compacted: {report['nodes']}")
        expect(done.result().returncode == bool(report["remaining"]), "the exit status does not say whether receipts remain")
        for node in cluster.nodes:
            found, taken = files_with(node, secret), node.disk_bytes("entities*")
            expect(not found, f"{node.name} has deleted data in {found}")
            expect(taken < 1.3 * node.stored_bytes(), f"the file of {node.name} still takes {taken >> 20} MiB")
        load.verify()


CHECKS = [exhaustion, deletions, full_start, restore, value_sizes, advised_disk, compact]
