"""The target for the SDKs: three real proxies, each with an interpreter. These share a folder, and append their events to one file."""

import atexit
import enum
import http.client
import itertools
import json
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from ..client import UNAVAILABLE, request
from ..cluster import Cluster, crash
from ..commands import Variables, expect, output, run
from ..processes import TIMEOUT, Command
from ..project import ROOT, TARGET, export_commit
from ..sdks import python, typescript
from ..tools import locked
from .event_file import EventFile
from .scenario import KINDS, Json

INTERPRETERS = Path(__file__).with_name("interpreters")
POLL_INTERVAL = 0.02
# From the error of a start that would have replaced a kept job.
REFUSAL = "is kept"
FLAGS = [
    *(word for kind in KINDS for word in ("--route", f"/{kind}/{{key}} kind={kind}")),
    *("--state", "log", "--job-concurrency", "500", "--no-shedding", "--hang-timeout", "60"),
    # An order waits so long for a try that has read and then hangs.
    *("--lock-timeout", "3"),
]


@dataclass(frozen=True)
class Software:
    """What a node runs."""

    funk: Path
    program: Command
    variables: Variables

    def install(self, cluster: Cluster, release: int) -> None:
        """Takes effect at each node's next start."""
        cluster.funk, cluster.program = self.funk, self.program
        cluster.environment.update(self.variables, RELEASE=str(release))


def _exported(commit: str) -> Path:
    tree = TARGET / "jobs" / output("git", "rev-parse", commit, cwd=ROOT)
    with locked(f"jobs-{tree.name}"):
        if not (tree / "complete").exists():
            export_commit(commit, tree)
            (tree / "complete").touch()
    return tree


def software(funk: Path, language: str, commit: str | None, program: Path | None = None) -> Software:
    """The interpreter, or another program, on the SDK of a commit or of the working tree."""
    if language == "python":
        source = (_exported(commit) if commit else ROOT) / "sdk/python/src"
        return Software(funk, [python.install() / "python3", program or INTERPRETERS / "interpreter.py"], python.IMPORT_VARIABLES | {"PYTHONPATH": str(source)})
    program = program or INTERPRETERS / "interpreter.mjs"
    with locked("sdk-typescript-jobs"):
        if commit:
            sdk = _exported(commit) / "sdk/typescript"
            if not (sdk / "dist/index.js").exists():
                modules = typescript.install()
                run(modules / ".bin/tsc", "--project", sdk, "--noCheck", "--typeRoots", modules / "@types")
        else:
            copy = typescript.Copy(typescript.TOOLS / "jobs")
            copy.build()
            # The next check replaces that copy, while this one may still start nodes.
            sdk = Path(tempfile.mkdtemp(prefix="jobs-", dir=typescript.TOOLS))
            atexit.register(shutil.rmtree, sdk)
            shutil.copytree(copy.sdk / "dist", sdk / "dist")
            shutil.copy(copy.sdk / "package.json", sdk)
            (sdk / "node_modules").symlink_to(typescript.install())
        # Inside a package, its own name can be imported.
        return Software(funk, ["node", shutil.copy(program, sdk)], {})


@contextmanager
def started(first: Software) -> Iterator[Cluster]:
    with Cluster(first.funk, (), *FLAGS) as cluster:
        (cluster.folder / "shared").mkdir()
        first.install(cluster, 1)
        cluster.environment.update(FUNK_SHARDS="16")
        cluster.settings["shutdown-timeout"] = str(TIMEOUT // 2)
        cluster.start(*cluster.add(3))
        yield cluster


def order(cluster: Cluster, key: str, kind: str, commands: list[str]) -> list[Json]:
    """Repeats an order until it is committed, and returns the events of its reply. The model takes each commit for an order of its own."""
    ports = itertools.cycle([node.port for node in cluster.nodes])

    def attempt() -> list[Json]:
        response = request(next(ports), f"/{kind}/{key}", method="POST", body=json.dumps(commands))
        if response.status != 200 and REFUSAL in response.text:
            return [{"type": "refused", "key": key, "do": commands}, *order(cluster, key, kind, [])]
        if response.status in UNAVAILABLE:
            raise http.client.HTTPException(f"{response.status} {response.text}")
        expect(response.status == 200, f"the order {commands} for {key}: {response.status} {response.text}")
        return [{"type": "reply", "key": key, "ledger": json.loads(response.text)}]

    return cluster.until(f"the order {commands} for {key}", attempt)


def _listing(cluster: Cluster, what: str, *filters: str) -> list[Json]:
    def attempt() -> subprocess.CompletedProcess[str] | None:
        done = cluster.attempt("state", what, "--json", *filters)
        expect(done.returncode != 2, done.stderr)
        return None if done.returncode else done

    return [json.loads(line) for line in cluster.until(f"a listing of {what}", attempt).stdout.splitlines()]


def listed_jobs(cluster: Cluster, *filters: str) -> list[Json]:
    return _listing(cluster, "jobs", *filters)


class Faults(enum.Enum):
    # Release 1 runs to the end.
    NONE = enum.auto()
    # All nodes are killed, and start with release 2.
    OUTAGE = enum.auto()
    # One node is killed at the start. Release 2 then comes by a rolling restart, and another node is killed.
    CHAOS = enum.auto()
    ROLLING_RESTART = enum.auto()


class Proxies:
    is_undisturbed = False
    clocks_agree_since = 0.0

    def __init__(self, cluster: Cluster, second: Software, faults: Faults) -> None:
        self.cluster, self.second, self.faults = cluster, second, faults
        self.folder = cluster.folder / "shared"
        self.events = EventFile(cluster)
        self.pool = ThreadPoolExecutor(100)
        cluster.callback(self.pool.shutdown, wait=False, cancel_futures=True)
        self.sent = list[Future[list[Json]]]()
        self.is_deploying = False
        self.disturbances = [self.pool.submit(self._kill, 0)] if faults is Faults.CHAOS else []

    def _kill(self, index: int) -> None:
        crash(self.cluster.nodes[index])
        self.cluster.start(self.cluster.nodes[index])

    def _cluster_version(self) -> int:
        status = self.cluster.until("the status", lambda: self.cluster.attempt("status", "--json", via=self.cluster.nodes[0]).stdout)
        return int(json.loads(status)["cluster_version"])

    def _deploy(self, earlier: list[Future[None]]) -> None:
        for disturbance in earlier:
            disturbance.result()
        if self.faults is Faults.NONE:
            return
        is_upgrade = self.cluster.funk != self.second.funk
        self.second.install(self.cluster, 2)
        if self.faults is Faults.OUTAGE:
            crash(*self.cluster.nodes)
            self.cluster.start(*self.cluster.nodes)
            return
        version = self._cluster_version()
        self.cluster.rolling_restart()
        if self.faults is Faults.CHAOS:
            self._kill(1)
        elif is_upgrade:
            self.cluster.until("the new protocol version", lambda: self._cluster_version() > version)

    def now(self) -> float:
        return time.monotonic()

    def load(self, key: str, programs: list[Json]) -> None:
        (self.folder / f"{key}.json").write_text(json.dumps(programs))

    def send(self, key: str, kind: str, commands: list[str]) -> None:
        self.sent.append(self.pool.submit(order, self.cluster, key, kind, commands))

    def release(self, token: str) -> None:
        (self.folder / token).touch()

    def poll(self) -> list[Json]:
        time.sleep(POLL_INTERVAL)
        self.cluster.expect_alive()
        for disturbance in filter(Future.done, self.disturbances):
            disturbance.result()
        # First, so that the file has all events that precede these replies.
        done = [*filter(Future.done, self.sent)]
        self.sent = [sent for sent in self.sent if sent not in done]
        return self.events.read() + [event for sent in done for event in sent.result()]

    def deploy(self) -> None:
        if not self.is_deploying:
            self.is_deploying = True
            self.disturbances.append(self.pool.submit(self._deploy, list(self.disturbances)))

    def is_disturbing(self) -> bool:
        return not all(disturbance.done() for disturbance in self.disturbances)

    def is_deployed(self) -> bool:
        return self.is_deploying and not self.is_disturbing()

    def listed(self) -> dict[str, set[str]]:
        return {state: {job["key"] for job in listed_jobs(self.cluster, "--state", state)} for state in ("failed", "unread")}

    def cancel_waiting_jobs(self, kind: str) -> None:
        self.cluster.ask("state", "cancel", "--state", "waiting", "--kind", kind, "--allow-unknown")

    def limits(self) -> list[Json]:
        return _listing(self.cluster, "limits")
