"""Installs and starts what run.py measures. Everything listens on loopback, and has its default durability."""

import json
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1] / "testing"))

from suites.client import Response, request  # noqa: E402
from suites.cluster import CallingCluster, Cluster  # noqa: E402
from suites.commands import Failed, expect, output  # noqa: E402
from suites.namespaces import isolate  # noqa: E402
from suites.postgresql import start_postgresql  # noqa: E402
from suites.processes import Command, Processes, until  # noqa: E402
from suites.project import ROOT, TARGET  # noqa: E402
from suites.tools import node_packages, python_packages  # noqa: E402

__all__ = ["Cluster", "Command", "Failed", "System", "node", "python", "running_dbos", "running_funk", "running_restate", "until"]

TOOLS = TARGET / "bench-workflows"
NODES = 3
# Unlike /tmp it is on a disk, and unlike the checkout it is open to PostgreSQL's user.
DATA = "/var/tmp"
# Nothing else is passed on, so that no variable changes a default or names an outside service.
VARIABLES = {"PATH": os.environ["PATH"], "DO_NOT_TRACK": "1", "PYTHONPATH": str(ROOT / "sdk/python/src"), "PYTHONPYCACHEPREFIX": str(TOOLS / "bytecode")}


def python(program: str) -> Command:
    return [python_packages(HERE, TOOLS / "python") / "python", HERE / program]


def node(program: str) -> Command:
    is_recent = shutil.which("node") and int(output("node", "--print", "parseInt(process.versions.node)")) >= 22
    expect(is_recent, "this needs Node 22 or later, as Restate's SDK does; put it first in PATH")
    folder, sdk = TOOLS / "node", ROOT / "sdk/typescript"
    # This runs no scripts of packages, one of which would report Restate's installation.
    node_packages(HERE, folder)
    node_packages(sdk, folder / "sdk")
    shutil.rmtree(folder / "sdk/src", ignore_errors=True)
    shutil.copytree(sdk / "src", folder / "sdk/src")
    for settings in sdk.glob("*.json"):
        shutil.copy(settings, folder / "sdk")
    output("npm", "run", "--silent", "build", cwd=folder / "sdk")
    # Node looks for packages beside the script.
    return ["node", shutil.copy(HERE / program, folder)]


@dataclass
class System:
    """Processes that serve `POST /flows/KEY/run`."""

    group: Processes
    # Where clients connect.
    ports: list[int]
    # Where each program says how many actions it has run.
    programs: list[int]
    # How many turns may be repeated because an action ran twice.
    spare_turns: int = 0

    def start_program(self, command: Command, **variables: str) -> int:
        self.programs.append(port := self.group.port())
        self.group.spawn(f"program-{port}", command, {"PORT": str(port), **variables}, cwd=self.group.folder)
        self.ask(port, "GET", "/actions")
        return port

    def ask(self, port: int, method: str, path: str, body: object = None) -> str:
        """Repeats a request until it succeeds."""

        def attempt() -> Response:
            response = request(port, path, ["Content-Type: application/json"] if body else [], method, json.dumps(body) if body else "")
            if response.status >= 300:
                raise ConnectionError(f"{response.status} {response.text}")
            return response

        return str(self.group.until(f"{method} {path}", attempt).text)

    def actions(self) -> int:
        return sum(int(self.ask(port, "GET", "/actions")) for port in self.programs)

    def processor_seconds(self) -> float:
        """Of its processes and their children."""
        own, ticks = {str(process.pid) for process in self.group.processes.values()}, 0
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                fields = (path / "stat").read_text().rpartition(")")[2].split()
                if own & {path.name, fields[1]}:
                    ticks += sum(map(int, fields[11:15]))
        return ticks / os.sysconf("SC_CLK_TCK")


@contextmanager
def running_funk(funk: Path, program: Command) -> Iterator[System]:
    # The first request for a long job waits for all of its steps. A run is started from a route without a key, as in the manual.
    routes = ["/flows deadline=600", *(f"/flows/{{key}}/{name} kind=flow" for name in ("wake", "queue", "probe"))]
    with CallingCluster(funk, program, "--state", "log", *(word for route in routes for word in ("--route", route)), environment=VARIABLES, parent_folder=DATA) as cluster:
        cluster.start(*cluster.add(NODES))
        yield System(cluster, [each.port for each in cluster.nodes], [each.program_port for each in cluster.nodes])


@contextmanager
def running_dbos(**variables: str) -> Iterator[System]:
    with Processes(environment=VARIABLES, parent_folder=DATA) as group:
        system, url = System(group, [], []), start_postgresql(group)
        system.ports = [system.start_program(python("on_dbos.py"), DATABASE_URL=url, **variables) for _ in range(NODES)]
        yield system


@contextmanager
def running_restate() -> Iterator[System]:
    """Afterwards this process has only loopback, so it can install nothing more."""
    program = node("on_restate.mjs")
    # The server looks for a newer release when it starts, and has no setting against that.
    isolate()
    with Processes(environment=VARIABLES, parent_folder=DATA) as group:
        # A new cluster sometimes retries a few actions.
        system = System(group, [group.port() for _ in range(NODES)], [], spare_turns=5)
        start_restate(system, program)
        yield system


def start_restate(system: System, program: Command) -> None:
    """A deployment has one address, so all nodes share one program."""
    group, endpoint = system.group, system.group.port()
    system.start_program(program, ENDPOINT_PORT=str(endpoint), RESTATE_LOGGING="ERROR")
    [server] = TOOLS.glob("node/node_modules/@restatedev/restate-server-*/bin/restate-server")
    peers, admins = ([group.port() for _ in range(NODES)] for _ in range(2))
    for ingress, peer, admin in zip(system.ports, peers, admins):
        settings = group.folder / f"n{peer}.toml"
        settings.write_text(f"""
            node-name = "n{peer}"
            auto-provision = {json.dumps(peer == peers[0])}
            # The default of 1 would not outlast the loss of a node.
            default-replication = 2
            disable-telemetry = true
            log-filter = "warn"
            listen-mode = "tcp"
            bind-ip = "127.0.0.1"
            bind-port = {peer}
            advertised-host = "127.0.0.1"
            metadata-client.addresses = {json.dumps([f"http://127.0.0.1:{port}" for port in peers])}
            ingress.bind-address = "127.0.0.1:{ingress}"
            admin.bind-address = "127.0.0.1:{admin}"
        """)
        group.spawn(f"n{peer}", [server, "--no-logo", "--config-file", settings], {"AWS_EC2_METADATA_DISABLED": "true"}, cwd=group.folder)
    system.ask(admins[0], "POST", "/deployments", {"uri": f"http://127.0.0.1:{endpoint}"})
    for port in system.ports:
        system.ask(port, "GET", "/restate/health")
