"""Runs the commands of docs/operating/backups.md while clients transfer money: back up, lose everything, restore, move to PostgreSQL.

Usage: python3 .ci/programs/drill.py PATH/TO/funk
"""

import json
import os
import random
import re
import shutil
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from cluster import TIMEOUT, Cluster, expect, kill, request, running, until
from with_postgresql import postgresql

HERE = Path(__file__).resolve().parent
# Only payers have timers, and only payees are called by them, so no timer waits for another.
PAYERS, PAYEES = ([f"{role}{number}" for number in range(20)] for role in ["payer", "payee"])
CLIENTS = 4
FLAGS = ["--key", "path:1", "--timer", "/timer"]


class Drill:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.acknowledged: list[str] = []

    def manual(self, heading: str, block: int = 0) -> None:
        section = (HERE / "../../docs/operating/backups.md").read_text().split(f"\n## {heading}\n")[1]
        funk = f'funk() {{ XDG_DATA_HOME=$PWD "$0" "$@" --connect 127.0.0.1:{self.cluster.nodes[0].peer_port}; }}\n'
        commands = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[block]
        subprocess.run(["bash", "-ec", funk + commands, self.cluster.funk], cwd=self.cluster.folder, timeout=TIMEOUT, check=True)

    def pay(self) -> None:
        target, key = f"/accounts/{random.choice(PAYERS)}/pay/{random.choice(PAYEES)}", f"Idempotency-Key: {uuid.uuid4()}"
        until("a transfer", lambda: request(random.choice(self.cluster.nodes).port, target, [key], "POST").status == 200)
        self.acknowledged.append(key)

    def await_transfers(self) -> None:
        enough = len(self.acknowledged) + 100
        until("more transfers", lambda: len(self.acknowledged) >= enough)

    @contextmanager
    def transfers(self) -> Iterator[None]:
        ends = threading.Event()

        def client() -> None:
            while not ends.is_set():
                self.pay()

        with ThreadPoolExecutor(CLIENTS) as pool:
            clients = [pool.submit(client) for _ in range(CLIENTS)]
            try:
                self.await_transfers()
                yield
                self.await_transfers()
            finally:
                ends.set()
        for ended in clients:
            ended.result()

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

    def restart(self, *flags: str, loses_disks: bool) -> None:
        for node in self.cluster.nodes:
            (node.proxy.kill if loses_disks else node.proxy.terminate)()
        for node in self.cluster.nodes:
            node.proxy.wait(TIMEOUT)
            kill(node.program)
            node.program.wait()
            if loses_disks:
                shutil.rmtree(self.cluster.folder / node.name)
        self.cluster.flags = [*FLAGS, *flags]
        self.cluster.launch(self.cluster.nodes)
        until("the request for a restore", lambda: "funk state restore" in request(self.cluster.nodes[0].probe_port, "/readyz").text)

    def back_up_and_lose(self, store: str, *flags: str) -> None:
        with self.transfers():
            saved = len(self.acknowledged)
            self.manual("Back up")
        self.audit(f"backup of {store}", range(1))
        with self.transfers():
            self.restart("--state", "log", "--await-restore", *flags, loses_disks=True)
            unsaved = len(self.acknowledged) - saved
            self.manual("Restore")
        self.audit("restore after the loss of everything", range(1, unsaved + 1))


def main() -> None:
    bank = [sys.executable, str(HERE / "servers/bank_server.py")]
    with postgresql() as url, running(os.path.realpath(sys.argv[1]), bank, *FLAGS, "--state", "log") as cluster:
        drill = Drill(cluster)
        drill.back_up_and_lose("the log")
        with drill.transfers():
            drill.manual("Move to PostgreSQL")
            drill.restart("--state", url, loses_disks=False)
            drill.manual("Move to PostgreSQL", 1)
        drill.audit("move to PostgreSQL", range(1))
        drill.back_up_and_lose("PostgreSQL", "--shards", "50")


main()
