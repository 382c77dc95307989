"""Runs the commands of docs/operating/backups.md while clients transfer money: back up, lose everything, restore, move to PostgreSQL.

Usage: .ci/tool programs.drill FUNK
"""

import json
import os
import random
import re
import sys
import uuid
from collections.abc import Iterator
from contextlib import contextmanager

from ..client import clients, request
from ..cluster import Cluster, crash
from ..commands import expect, run
from ..postgresql import postgresql
from ..processes import TIMEOUT, until
from ..project import ROOT
from ..seeds import seed_random
from ..tools import provide
from .bank import CLIENTS, bank, launch_for_restore, lose_disks

# Only payers have timers, and only payees are called by them, so no timer waits for another.
PAYERS, PAYEES = ([f"{role}{number}" for number in range(20)] for role in ["payer", "payee"])
FLAGS = ["--key", "path:1", "--timer", "/timer"]


class Drill:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.acknowledged: list[str] = []

    def manual(self, heading: str, block: int = 0) -> None:
        section = (ROOT / "docs/operating/backups.md").read_text().split(f"\n## {heading}\n")[1]
        funk = f'funk() {{ XDG_DATA_HOME=$PWD "$0" "$@" --connect {self.cluster.nodes[0].address}; }}\n'
        commands = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[block]
        run("bash", "-ec", funk + commands, self.cluster.funk, cwd=self.cluster.folder, timeout=TIMEOUT)

    def pay(self) -> None:
        target, key = f"/accounts/{random.choice(PAYERS)}/pay/{random.choice(PAYEES)}", f"Idempotency-Key: {uuid.uuid4()}"
        until("a transfer", lambda: request(random.choice(self.cluster.nodes).port, target, [key], "POST").status == 200)
        self.acknowledged.append(key)

    def await_transfers(self) -> None:
        enough = len(self.acknowledged) + 100
        until("more transfers", lambda: len(self.acknowledged) >= enough)

    @contextmanager
    def transfers(self) -> Iterator[None]:
        with clients(CLIENTS, lambda _: self.pay()):
            self.await_transfers()
            yield
            self.await_transfers()

    def total(self, field: str) -> int:
        return sum(json.loads(request(self.cluster.nodes[0].port, f"/accounts/{name}").text)[field] for name in PAYERS + PAYEES)

    def audit(self, step: str, lost: range) -> None:
        """`lost`: how many acknowledged transfers may be missing, because they followed the backup."""
        until("the delivery of all transfers", lambda: self.total("delivered") == self.total("paid"))
        paid, balance = self.total("paid"), self.total("balance")
        expect(balance == 0, f"{step}: the balances add up to {balance}")
        expect(len(self.acknowledged) - paid in lost, f"{step}: {paid} transfers of {len(self.acknowledged)}; {lost} may be lost")
        print(f"{step}: the total is conserved through {paid} transfers", flush=True)
        del self.acknowledged[paid:]

    def stop_all(self) -> None:
        for node in self.cluster.nodes:
            node.proxy.terminate()
        for node in self.cluster.nodes:
            node.proxy.wait(TIMEOUT)
            crash(node)

    def back_up_and_lose(self, store: str, *flags: str) -> None:
        with self.transfers():
            saved = len(self.acknowledged)
            self.manual("Back up")
        self.audit(f"backup of {store}", range(1))
        with self.transfers():
            lose_disks(self.cluster)
            launch_for_restore(self.cluster, *FLAGS, "--state", "log", "--await-restore", *flags)
            unsaved = len(self.acknowledged) - saved
            self.manual("Restore")
        self.audit("restore after the loss of everything", range(1, unsaved + 1))
        # The new cluster continues with the same file.
        self.manual("Back up")


def main() -> None:
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    provide("postgresql")
    seed_random()
    with postgresql() as url, Cluster.running(os.path.realpath(sys.argv[1]), bank(), *FLAGS, "--state", "log") as cluster:
        drill = Drill(cluster)
        drill.back_up_and_lose("the log")
        with drill.transfers():
            drill.manual("Move to PostgreSQL")
            drill.stop_all()
            launch_for_restore(cluster, *FLAGS, "--state", url)
            drill.manual("Move to PostgreSQL", 1)
        drill.audit("move to PostgreSQL", range(1))
        drill.back_up_and_lose("PostgreSQL", "--shards", "50")


if __name__ == "__main__":
    main()
