"""Archives to MinIO while money moves by messages, and while nodes and archivers are killed. Then restores random times into a cluster
with the other store, whose archiver has the same URL. Then throttles the bucket, loses everything with and without preparation,
and steps the clocks. Every restore must be exact, or fail before it changes anything. FUNK needs the feature `s3`.
"""

import argparse
import json
import os
import random
import shutil
import signal
import subprocess
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

from ..client import clients, request, retried
from ..cluster import Cluster, crash
from ..commands import expect
from ..postgresql import postgresql
from ..processes import Process, kill, until
from ..seeds import seed_random
from ..tools import provide
from .archive_faults import Clocks, Throttle, throttle
from .bank import CLIENTS, bank, launch_for_restore, lose_disks
from .minio import BUCKET, minio

FLAGS = ["--key", "path:1", "--inbox", "/inbox"]
FEED = ["--feed", "256"]
ACCOUNTS = [f"account{number}" for number in range(20)]
MAX_LAG_MS = 5_000
STEP_SECONDS = 7_200


def now_ms() -> int:
    return time.time_ns() // 10**6


def state(cluster: Cluster, *words: str) -> list[Any]:
    """Runs `funk state`, and returns its lines of JSON."""
    return [json.loads(line) for line in cluster.ask("state", *words).splitlines()]


def archived_ms(cluster: Cluster, url: str) -> int:
    windows = cluster.attempt("state", "archive", url, "--list", "--json").stdout.splitlines()
    return int(json.loads(windows[-1])["until_ms"]) if windows else 0


def await_archive(cluster: Cluster, url: str) -> int:
    """Returns a time that the archive has, and that is later than the call."""
    called = now_ms()
    until("the archive", lambda: archived_ms(cluster, url) > called)
    return archived_ms(cluster, url)


def expect_refusal(done: subprocess.CompletedProcess[str], *reasons: str) -> None:
    expect(done.returncode == 1 and any(reason in done.stdout + done.stderr for reason in reasons), f"expected one of {reasons}: {done}")


@dataclass
class Transfer:
    payer: str
    # How many transfers the payer has made with this one.
    number: int
    sent_ms: int
    acknowledged_ms: int


class Drill:
    def __init__(self, cluster: Cluster, url: str) -> None:
        self.cluster, self.url, self.transfers = cluster, url, list[Transfer]()
        self.archivers = [self.archiver(), self.archiver()]

    def archiver(self, *flags: str) -> Process:
        return self.cluster.spawn(f"archiver-{time.time_ns()}", self.cluster.command("state", "archive", self.url, "--base-every", "5s", *flags))

    def pay(self) -> None:
        (payer, payee), key, sent_ms = random.sample(ACCOUNTS, 2), f"Idempotency-Key: {uuid.uuid4()}", now_ms()

        def succeeds() -> bool:
            response = request(random.choice(self.cluster.nodes).port, f"/accounts/{payer}/send/{payee}", [key], "POST")
            if response.status == 200:
                self.transfers.append(Transfer(payer, json.loads(response.text)["paid"], sent_ms, now_ms()))
            return response.status == 200

        until("a transfer", succeeds)

    def await_transfers(self) -> None:
        enough = len(self.transfers) + random.randrange(20, 100)
        until("more transfers", lambda: len(self.transfers) >= enough)

    def check_lag(self) -> None:
        lags = []
        for _ in range(10):
            lags.append(now_ms() - archived_ms(self.cluster, self.url))
            time.sleep(0.3)
        expect(max(lags) <= MAX_LAG_MS, f"the archive was {max(lags)} ms behind")
        print(f"without faults, the archive was at most {max(lags)} ms behind", flush=True)

    def kill_processes(self, rounds: int, server: Process) -> None:
        for number in range(rounds):
            # Either archiver may be the one that writes.
            node, archiver = self.cluster.nodes[number % 3], self.archivers.pop(number % 2)
            crash(node)
            self.await_transfers()
            expect(archiver.poll() is None, "an archiver has exited")
            kill(archiver)
            self.cluster.start(node)
            self.archivers.append(self.archiver())
            server.send_signal(signal.SIGSTOP)
            self.await_transfers()
            server.send_signal(signal.SIGCONT)

    def audit(self, cluster: Cluster, at_ms: int) -> int:
        """Returns the number of waiting messages."""
        lines = state(cluster, "export")
        accounts = {line["key"]: json.loads(line["text"]) for line in lines if "text" in line}
        waiting = sum(len(line["part"]["rows"]) for line in lines if "part" in line)
        total = sum(account["balance"] for account in accounts.values()) + waiting
        expect(total == 0, f"at {at_ms} the balances and messages add up to {total}")
        for transfer in self.transfers:
            if transfer.number <= accounts.get(transfer.payer, {"paid": 0})["paid"]:
                expect(transfer.sent_ms <= at_ms, f"the restore to {at_ms} has the later {transfer}")
            else:
                expect(transfer.acknowledged_ms >= at_ms, f"the restore to {at_ms} lacks {transfer}")
        return waiting

    def restore_copies(self, store: str, times_ms: list[int]) -> None:
        with Cluster.running(self.cluster.funk, bank(), *FLAGS, *FEED, "--state", store, "--shards", "7") as copy:
            waiting = 0
            for at_ms in times_ms:
                at = datetime.fromtimestamp(at_ms / 1e3, timezone(timedelta(hours=1))).isoformat(" ")
                state(copy, "restore", "--archive", self.url, "--at", at, "--replace", "--suspended", "--json")
                waiting += self.audit(copy, at_ms)
            self.check_copy_is_refused(copy)
        expect(waiting > 0, "no restore had a waiting message")
        print(f"{len(times_ms)} restores within {len(self.transfers)} transfers are exact, with {waiting} waiting messages", flush=True)

    def check_copy_is_refused(self, copy: Cluster) -> None:
        """The copy has the original's URL. The original's archivers are away for longer than a new timeline waits."""
        expect_refusal(copy.attempt("state", "restore", "--archive", self.url, "--replace", "--take-over"), "is alive")
        kill(*self.archivers)
        time.sleep(12)
        expect_refusal(copy.attempt("state", "archive", self.url), "give it its own URL")
        self.archivers = [self.archiver(), self.archiver()]
        await_archive(self.cluster, self.url)
        expect(len(state(copy, "archive", self.url, "--list", "--json")) == 1, "the copy has caused a gap")
        print("the archive has refused a copy with its URL", flush=True)

    def step_clocks(self, clocks: Clocks) -> None:
        """All nodes are two hours ahead for a while. A restore to each time around that is exact, or changes nothing."""
        cluster, times_ms, archivers = self.cluster, list[int](), [self.archiver(), self.archiver()]
        await_archive(cluster, self.url)
        with clients(CLIENTS, lambda _: self.pay(), pause=0.02):
            for seconds in 0, STEP_SECONDS, 0:
                clocks.set_ahead(seconds)
                times_ms.append(now_ms())
                until("a window with the new time", lambda: 0 < archived_ms(cluster, self.url) - times_ms[-1] - 1_000 * seconds < 1_000_000)
                self.await_transfers()
                times_ms.append(now_ms())
            self.await_transfers()
            await_archive(cluster, self.url)
        kill(*archivers)
        expect(any('condition="archive-gap"} 1' in (node.probe("/metrics") or "") for node in cluster.nodes), "no node reports the gap")
        with Cluster.running(cluster.funk, bank(), *FLAGS, "--state", "log") as copy:
            restored = list[int]()
            for at_ms in times_ms:
                done = copy.attempt("state", "restore", "--archive", self.url, "--at", str(at_ms), "--replace", "--suspended")
                if done.returncode == 0:
                    restored.append(at_ms)
                else:
                    expect_refusal(done, "in a gap", "more than one meaning")
                self.audit(copy, restored[-1])
            expect(restored[-1] == times_ms[-1] and times_ms[3] not in restored, f"of {times_ms}, it has restored {restored}")
            ahead = max(state(copy, "archive", self.url, "--list", "--json"), key=lambda window: int(window["until_ms"]))
            expect_refusal(copy.attempt("state", "restore", "--archive", self.url, "--at", str(ahead["until_ms"]), "--replace"), f"--window {ahead['number']}")
        print(f"around two steps of the clocks, {len(restored)} restores are exact, and {len(times_ms) - len(restored)} are refused", flush=True)

    def outlast_throttling(self, bucket: Throttle, seconds: int) -> None:
        """S3 responds with 503 from the middle of a restore on, while clients write and the archivers run."""
        cluster = self.cluster
        with Cluster.running(cluster.funk, bank(), *FLAGS, "--state", "log") as copy, ThreadPoolExecutor() as pool:
            copy.timeout += seconds
            at_ms, windows = await_archive(cluster, self.url), len(state(cluster, "archive", self.url, "--list", "--json"))
            with clients(CLIENTS, lambda _: self.pay(), pause=0.2):
                bucket.begin_at(b"GET /%b/" % self.url.removeprefix("s3://").encode() + b"parts/", seconds)
                restore = pool.submit(copy.attempt, "state", "restore", "--archive", self.url, "--at", str(at_ms), "--suspended")
                until("the throttling", bucket.is_throttling)
                during_ms = now_ms() + 1_000 * seconds // 2
                verify = pool.submit(copy.attempt, "state", "archive", self.url, "--verify")
                for done in restore.result(), verify.result():
                    expect(done.returncode == 0 and "waiting for the archive's storage" in done.stderr, f"it has not waited: {done}")
            self.audit(copy, at_ms)
            await_archive(cluster, self.url)
            expect(len(state(cluster, "archive", self.url, "--list", "--json")) == windows, "the throttling has caused a gap")
            state(copy, "restore", "--archive", self.url, "--at", str(during_ms), "--replace", "--suspended", "--json")
            self.audit(copy, during_ms)
        print(f"a restore, a verification and the archivers have outlasted {seconds} s of 503", flush=True)

    def lose_everything(self, store: str) -> None:
        cluster, archived = self.cluster, await_archive(self.cluster, self.url)
        kill(*self.archivers)
        lose_disks(cluster)
        launch_for_restore(cluster, *FLAGS, *FEED, "--state", store, "--await-restore")
        state(cluster, "restore", "--archive", self.url, "--take-over", "--json")
        until("the delivery of all messages", lambda: not state(cluster, "messages", "--waiting", "--json"))
        self.audit(cluster, archived)
        self.pay()
        print("the cluster is back from the bucket alone", flush=True)

    def lose_everything_unprepared(self, store: str) -> None:
        """The nodes come back empty and serve, while their archiver keeps running."""
        cluster, archiver = self.cluster, self.archiver()
        archived = await_archive(cluster, self.url)
        archiver.is_watched = False
        lose_disks(cluster)
        cluster.flags = (*FLAGS, *FEED, "--state", store)
        cluster.start(*cluster.nodes)
        retried([node.port for node in cluster.nodes], "/accounts/stray/credit", ["Idempotency-Key: stray"], "POST")
        expect(archiver.wait(cluster.timeout) == 1, "the archiver has not refused the empty cluster")
        expect_refusal(cluster.attempt("state", "archive", self.url), "--take-over")
        expect_refusal(cluster.attempt("state", "restore", "--archive", self.url, "--take-over"), "--replace")
        state(cluster, "restore", "--archive", self.url, "--take-over", "--replace", "--json")
        until("the delivery of all messages", lambda: not state(cluster, "messages", "--waiting", "--json"))
        self.audit(cluster, archived)
        print("the archive has refused the empty cluster, which is back from the bucket", flush=True)

    def check_bucket(self, folder: Path) -> None:
        """The archive continues and is pruned. A lost object and wrong settings are named."""
        cluster, begun, archiver = self.cluster, now_ms(), self.archiver("--keep", "2s")
        until("the pruning", lambda: not (folder / "segments/000000000002").exists() and archived_ms(cluster, self.url) > begun)
        expect(archiver.stop() == 0, "the archiver has failed")
        state(cluster, "archive", self.url, "--verify", "--json")
        lost = f"segments/{max(os.listdir(folder / 'bases')).split('-')[0]}"
        shutil.rmtree(folder / lost)
        for reason, done in [
            (f"{lost} is missing", cluster.attempt("state", "archive", self.url, "--verify")),
            (f"{lost} is missing", cluster.attempt("state", "restore", "--archive", self.url, "--output", str(cluster.folder / "backup"))),
            ("NoSuchBucket", cluster.attempt("state", "archive", "s3://absent/shop")),
            ("AWS_SECRET_ACCESS_KEY", cluster.attempt("state", "archive", self.url, env={"AWS_SECRET_ACCESS_KEY": "wrong"})),
            ("refused", cluster.attempt("state", "archive", self.url, env={"AWS_ENDPOINT_URL": f"http://127.0.0.1:{cluster.port()}"})),
        ]:
            expect_refusal(done, reason)
        print("the bucket is pruned, and its faults are named", flush=True)


def main() -> None:
    parser, stores = argparse.ArgumentParser(prog=".ci/tool programs.archive", description=__doc__), ["log", "postgresql"]
    parser.add_argument("funk", type=os.path.realpath)
    parser.add_argument("--stores", nargs="+", choices=stores, default=stores)
    parser.add_argument("--kills", type=int, default=6)
    parser.add_argument("--restores", type=int, default=20)
    parser.add_argument("--throttle", type=int, default=120, help="for how many seconds S3 responds with 503, with the first store")
    options = parser.parse_args()
    provide("postgresql")
    seed_random()
    with minio() as (server, bucket), throttle() as throttled:
        for name in options.stores:
            print(f"== {name}", flush=True)
            with ExitStack() as stack:
                is_log, url = name == "log", f"s3://{BUCKET}/{name}"
                store, other, *empty = ("log" if in_log else stack.enter_context(postgresql()) for in_log in (is_log, not is_log, is_log, is_log))
                clocks = stack.enter_context(Clocks())
                cluster = stack.enter_context(Cluster.running(options.funk, bank(), *FLAGS, *FEED, "--state", store, env=clocks.variables))
                drill = Drill(cluster, url)
                with clients(CLIENTS, lambda _: drill.pay(), pause=0.02):
                    first = await_archive(cluster, url)
                    drill.check_lag()
                    drill.kill_processes(options.kills, server)
                    last = await_archive(cluster, url)
                windows = state(cluster, "archive", url, "--verify", "--json")[0]["windows"]
                expect(len(windows) == 1, f"the archive has gaps: {windows}")
                drill.restore_copies(other, random.sample(range(first, last), options.restores))
                if name == options.stores[0]:
                    drill.outlast_throttling(throttled, options.throttle)
                drill.lose_everything(empty[0])
                drill.lose_everything_unprepared(empty[1])
                # Late, because a message that was delayed meanwhile waits for two hours.
                drill.step_clocks(clocks)
                drill.check_bucket(bucket / name)


if __name__ == "__main__":
    main()
