"""Follows the commands in the manifests of deploy/ through a total loss, without Kubernetes. It needs root, `ip`, PostgreSQL and PyYAML.

Usage: .ci/tool programs.total_loss FUNK [log|postgresql|nodes]..., in the folder of the Python shop.
`.ci/tool sdks.python FUNK total-loss` installs the packages, and runs all parts.

Clients write all the time, and the backup job and the archivers are never stopped.
"""

import http.client
import itertools
import json
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from ..client import UNAVAILABLE, clients
from ..commands import expect, output
from ..sdks.python import uvicorn
from .containers import Pod, enter_namespaces
from .kubectl import Operator

CLIENTS = 2
# The seconds between two writes of one client.
PAUSE = 0.2
# A lost pod closes no connection, so its clients must give up.
WRITE_TIMEOUT = 3
# How many writes each phase waits for.
WRITES = 20


def now_ms() -> int:
    return time.time_ns() // 1_000_000


class Write(NamedTuple):
    user: str
    sent_ms: int
    acknowledged_ms: int


class Shop:
    """The installed shop and its clients. Each write signs up a new user, whose address is the user's name."""

    def __init__(self, operator: Operator) -> None:
        self.operator, self.namespace = operator, operator.namespace()
        self.acknowledged = list[Write]()
        self._numbers = itertools.count()

    def _write(self) -> None:
        number, sent_ms, pods = next(self._numbers), now_ms(), self.namespace.pods("shop")
        with suppress(OSError, http.client.HTTPException):
            if pods and pods[number % len(pods)].request("http", f"/users/u{number}?address=u{number}", method="PUT", timeout=WRITE_TIMEOUT).status == 200:
                self.acknowledged.append(Write(f"u{number}", sent_ms, now_ms()))

    @contextmanager
    def writing(self) -> Iterator[None]:
        with clients(CLIENTS, lambda _: self._write(), PAUSE):
            yield

    def await_writes(self) -> None:
        enough = len(self.acknowledged) + WRITES
        self.operator.until("more writes", lambda: len(self.acknowledged) >= enough)

    def users(self, after_ms: int = 0, before_ms: int = sys.maxsize) -> list[str]:
        return [write.user for write in self.acknowledged if after_ms < write.sent_ms and write.acknowledged_ms < before_ms]

    def expect_users(self, users: list[str], what: str, pod: Pod | None = None) -> None:
        reader = pod or self.namespace.pods("shop")[0]

        def has(user: str) -> bool:
            def read() -> str | None:
                response = reader.request("http", f"/users/{user}")
                return response.text if response.status == 200 else None

            return bool(json.loads(self.operator.until(f"the user {user}", read))["address"] == user)

        expect(len(users) >= WRITES, f"there are only {len(users)} writes {what}")
        missing = [user for user in users if not has(user)]
        expect(not missing, f"{len(missing)} of the {len(users)} writes {what} are gone: {missing[:10]}")
        print(f"all {len(users)} writes {what} are there", flush=True)

    def await_ready(self) -> None:
        self.operator.until("the pods of the shop", lambda: all(pod.is_ready() for pod in self.namespace.pods("shop")))

    def expect_closed(self) -> None:
        """Waits until the pods have formed a cluster. None of them may then serve a key."""

        def is_decided(pod: Pod) -> bool:
            readiness = pod.probe("readinessProbe")
            return readiness.status == 200 or "funk state restore" in readiness.text

        self.operator.until("a new cluster", lambda: all(map(is_decided, self.namespace.pods("shop"))))
        for pod in self.namespace.pods("shop"):
            for method in ("GET", "PUT"):
                response = pod.request("http", "/users/ann?address=home", method=method)
                expect(response.status in UNAVAILABLE, f"{pod.name} serves a key as new: {method} gets {response.status} {response.text}")
        print("the empty cluster serves no key", flush=True)

    def lose(self, pods: list[Pod]) -> None:
        """Destroys the pods with their volumes. Their controller then creates empty ones."""
        for pod in pods:
            self.namespace.delete_pod(pod)
        for pod in pods:
            shutil.rmtree(self.namespace.claim(f"data-{pod.name}"), ignore_errors=True)
        print(f"lost {', '.join(pod.name for pod in pods)}", flush=True)

    def await_backups(self, *, may_fail: bool = False) -> None:
        """Waits for a run of the backup job that begins after this call."""
        job = self.namespace.cron_job("shop-backup")
        count = job.attempts if may_fail else job.successes
        # The first may have begun already.
        enough = count() + 2
        self.operator.until("the backup job", lambda: count() >= enough)

    def _field_of_backup(self, field: str) -> int:
        file = self.namespace.claim("shop-backups") / "shop.backup"
        return int(json.loads(output(self.operator.funk, "state", "backup", file, "--verify", "--json"))[field])

    def expect_backup_kept(self) -> None:
        """Call this right after a loss."""
        saved = self._field_of_backup("entities")
        self.expect_closed()
        self.await_backups(may_fail=True)
        expect(self._field_of_backup("entities") >= saved >= WRITES, "the backup job has replaced the good backup")
        print("the backup job leaves the good backup alone", flush=True)

    def archived_until_ms(self) -> int:
        if not any(self.operator.bucket.glob("shop/bases/*")):
            return 0
        windows = output(self.operator.funk, "state", "archive", f"file://{self.operator.bucket}/shop", "--list", "--json")
        return int(json.loads(windows.splitlines()[-1])["until_ms"])

    def await_archive(self) -> None:
        """Waits until the archive has all writes that were acknowledged before this call."""
        called_ms = now_ms()
        self.operator.until("the archive", lambda: self.archived_until_ms() > called_ms)

    def await_archived_backup(self) -> None:
        """Waits until the archive is newer than the backup. Otherwise that file stays after a restore, and its job fails."""

        def is_archived() -> bool:
            is_idle = all(pod.phase() != "Running" for pod in self.namespace.pods("shop-backup"))
            return is_idle and self.archived_until_ms() >= self._field_of_backup("taken_ms")

        self.operator.until("the archive", is_archived)

    def expect_no_restarts(self) -> None:
        expect(not any(pod.restarts for pod in self.namespace.pods("shop")), "a container of the shop has exited by itself")


def install_shop(operator: Operator, manifest: str) -> Shop:
    shop = Shop(operator)
    operator.follow(manifest)
    shop.expect_closed()
    operator.follow("kubernetes-init.yaml")
    operator.follow("kubernetes-backup.yaml")
    return shop


def rehearse(operator: Operator, shop: Shop) -> None:
    """A copy has the archived writes, accepts none, and leaves production and its archive running."""
    archived = shop.users(before_ms=shop.archived_until_ms())
    operator.follow("kubernetes-drill.yaml")
    copy = operator.namespace("drill").pods("shop")[0]
    operator.until("the copy", copy.is_ready)
    shop.expect_users(archived, "before the rehearsal", copy)
    expect(copy.request("http", "/users/ann?address=home", method="PUT").status in UNAVAILABLE, "the copy is not suspended")
    operator.follow("kubernetes-drill.yaml", 1)
    shop.await_writes()
    shop.await_archive()


def lose_log(operator: Operator) -> None:
    """The StatefulSet loses one volume, and later all. The archive restores it."""
    operator.edit("# - --feed=", "- --feed=")
    shop = install_shop(operator, "kubernetes-proxy.yaml")
    operator.follow("kubernetes-archive.yaml")
    with shop.writing():
        shop.await_writes()
        shop.await_archive()
        rehearse(operator, shop)

        shop.lose(shop.namespace.pods("shop")[:1])
        shop.await_ready()
        shop.expect_users(shop.users(), "before the loss of one volume")

        shop.await_backups()
        shop.await_writes()
        shop.await_archived_backup()
        shop.expect_no_restarts()
        shop.lose(shop.namespace.pods("shop"))
        lost_ms = now_ms()
        shop.expect_backup_kept()
        archived = shop.users(before_ms=min(lost_ms, shop.archived_until_ms()))

        operator.follow("kubernetes-restore.yaml")
        shop.await_writes()
        # Both continue by themselves. Meanwhile a restore that runs again would have lost writes.
        shop.await_archive()
        shop.await_backups()
    shop.expect_users(archived, "in the archive")
    shop.expect_users(shop.users(after_ms=lost_ms), "since the total loss")
    shop.expect_no_restarts()


def lose_database(operator: Operator) -> None:
    """The Deployment loses all pods, and later its database too. The backup restores it."""
    url = operator.start_database()
    shop = install_shop(operator, "kubernetes-deployment.yaml")
    with shop.writing():
        shop.await_writes()
        shop.lose(shop.namespace.pods("shop"))
        shop.await_ready()
        shop.expect_users(shop.users(), "before the loss of all pods")

        saved = shop.users()
        shop.await_backups()
        shop.expect_no_restarts()
        shop.lose(shop.namespace.pods("shop"))
        lost_ms = now_ms()
        output("psql", "--no-psqlrc", "--dbname", url, "--command", "DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        shop.expect_backup_kept()

        operator.follow("kubernetes-restore-backup.yaml")
        shop.await_writes()
        shop.await_backups()
    shop.expect_users(saved, "in the backup")
    shop.expect_users(shop.users(after_ms=lost_ms), "since the total loss")
    shop.expect_no_restarts()


def lose_nodes(operator: Operator) -> None:
    """The nodes without a program lose one volume, and later all."""
    operator.follow("kubernetes.yaml")
    operator.follow("kubernetes.yaml", 1)
    shop, namespace = Shop(operator), operator.namespace()
    shop.lose(namespace.pods("funk")[:1])
    operator.until("the return of a node", lambda: all(pod.is_ready() for pod in namespace.pods("funk")))
    shop.lose(namespace.pods("funk"))

    def is_waiting(pod: Pod) -> bool:
        readiness = pod.probe("readinessProbe")
        expect(readiness.status != 200, f"{pod.name} serves in a new cluster")
        return "there is no cluster to join" in readiness.text

    operator.until("the empty nodes", lambda: all(map(is_waiting, namespace.pods("funk"))))
    print("the empty nodes form no cluster", flush=True)


PARTS: dict[str, Callable[[Operator], None]] = {"log": lose_log, "postgresql": lose_database, "nodes": lose_nodes}


def main() -> None:
    if len(sys.argv) < 2 or not set(sys.argv[2:]) <= set(PARTS) or not Path(sys.argv[1]).is_file() or os.geteuid() != 0:
        sys.exit(__doc__)
    enter_namespaces("programs.total_loss")
    for part in sys.argv[2:] or PARTS:
        with Operator(sys.argv[1], uvicorn("shop")) as operator:
            PARTS[part](operator)


if __name__ == "__main__":
    main()
