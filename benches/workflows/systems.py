"""Installs and starts what run.py measures. Everything listens on loopback, and has its default durability."""

import glob
import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
TOOLS = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve() / "bench-workflows"
NODES = 3
# In seconds.
START_TIMEOUT = 120
# Nothing else is passed on, so that no variable changes a default or names an outside service.
VARIABLES = {"PATH": os.environ["PATH"], "DO_NOT_TRACK": "1", "PYTHONPATH": str(ROOT / "sdk/python/src"), "PYTHONPYCACHEPREFIX": str(TOOLS / "bytecode")}

Command = Sequence[str | Path]


class Failed(Exception):
    """The benchmark cannot run, or a total is wrong."""


def free_ports() -> Iterator[int]:
    """They are below the range from which connections take theirs."""
    for port in range(23_000, 32_000):
        with suppress(OSError):
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                with socket.socket(type=kind) as probe:
                    probe.bind(("127.0.0.1", port))
            yield port


PORTS = free_ports()


def install(folder: Path, manifests: Sequence[Path], *commands: Command) -> None:
    """Runs the commands beside copies of the manifests, unless these are unchanged."""
    wanted, stamp = "".join(manifest.read_text() for manifest in manifests), folder / "installed"
    if not stamp.exists() or stamp.read_text() != wanted:
        print(f"installing packages in {folder}", file=sys.stderr)
        folder.mkdir(parents=True, exist_ok=True)
        for manifest in manifests:
            shutil.copy(manifest, folder)
        for command in commands:
            subprocess.run(command, cwd=folder, stdout=sys.stderr, check=True)
        stamp.write_text(wanted)


def python(program: str) -> Command:
    folder = TOOLS / "python"
    pip: Command = [folder / "bin/pip", "install", "--quiet", "--no-compile", "--disable-pip-version-check", "--requirement", "requirements.txt"]
    install(folder, [HERE / "requirements.txt"], [sys.executable, "-m", "venv", "."], pip)
    return [folder / "bin/python", HERE / program]


def node(program: str) -> Command:
    if not shutil.which("node") or int(subprocess.check_output(["node", "--print", "parseInt(process.versions.node)"])) < 22:
        raise Failed("this needs Node 22 or later, as Restate's SDK does; put it first in PATH")
    folder, sdk = TOOLS / "node", ROOT / "sdk/typescript"
    # Without scripts, one of which would report Restate's installation.
    npm = ["npm", "ci", "--include", "dev", "--ignore-scripts", "--no-audit", "--no-fund"]
    install(folder, sorted(HERE.glob("package*.json")), npm)
    install(folder / "sdk", sorted(sdk.glob("*.json")), npm)
    install(folder / "sdk/src", sorted(sdk.glob("src/*")), ["npm", "run", "--silent", "build"])
    # Node looks for packages beside the script.
    return ["node", shutil.copy(HERE / program, folder)]


class System(ExitStack):
    """Processes that serve `POST /flows/KEY/run`. They end with the block."""

    def __init__(self) -> None:
        super().__init__()
        # Where clients connect, and where each program says how many actions it has run.
        self.ports = [next(PORTS) for _ in range(NODES)]
        self.programs: list[int] = []
        # How many turns may be repeated because an action ran twice.
        self.spare_turns = 0
        self._processes: list[subprocess.Popen[bytes]] = []
        # Unlike /tmp it is on a disk, and unlike the checkout it is open to PostgreSQL's user.
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        self.folder.chmod(0o711)

    def spawn(self, command: Command, user: str | None = None, stop: int = signal.SIGKILL, **variables: str) -> subprocess.Popen[bytes]:
        with (self.folder / "log").open("ab") as log:
            process = subprocess.Popen(command, cwd=self.folder, env=VARIABLES | variables, user=user, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.callback(process.wait)
        self.callback(process.send_signal, stop)
        self._processes.append(process)
        return process

    def start_program(self, command: Command, **variables: Any) -> int:
        self.programs.append(port := next(PORTS))
        self.spawn(command, PORT=str(port), **variables)
        self.ask(port, "GET", "/actions")
        return port

    def ask(self, port: int, method: str, path: str, body: object = None) -> bytes:
        """Repeats a request until it succeeds."""
        deadline, problem = time.monotonic() + START_TIMEOUT, "a process has failed"
        while time.monotonic() < deadline and not any(process.poll() for process in self._processes):
            try:
                with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=START_TIMEOUT)) as connection:
                    connection.request(method, path, json.dumps(body) if body else None, {"content-type": "application/json"} if body else {})
                    if (response := connection.getresponse()).status < 300:
                        return response.read()
                    problem = response.read().decode()
            except (OSError, http.client.HTTPException) as error:
                problem = str(error)
            time.sleep(0.2)
        raise Failed(f"{method} {path}: {problem}\n{(self.folder / 'log').read_text()[-3000:]}")

    def actions(self) -> int:
        return sum(int(self.ask(port, "GET", "/actions")) for port in self.programs)

    def processor_seconds(self) -> float:
        """Of its processes and their children."""
        own, ticks = {str(process.pid) for process in self._processes}, 0
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                fields = (path / "stat").read_text().rpartition(")")[2].split()
                if own & {path.name, fields[1]}:
                    ticks += sum(map(int, fields[11:15]))
        return ticks / os.sysconf("SC_CLK_TCK")


def start_funk(system: System, funk: Path, program: Command) -> None:
    seeds = [f"--join=127.0.0.1:{port}" for port in system.ports]
    for port in system.ports:
        flags = f"--state log --name n{port} --data-dir n{port} --listen 127.0.0.1:{port} --http 127.0.0.1:{port} --bootstrap-expect {NODES}"
        upstream = f"--upstream=http://127.0.0.1:{system.start_program(program)}"
        # The first request for a long job waits for all of its steps.
        system.spawn([funk, "proxy", "--route=/flows/{key} kind=flow deadline=600", upstream, *seeds, *flags.split()], HOME=str(system.folder))


def start_dbos(system: System) -> None:
    initdb = shutil.which("initdb") or max(glob.glob("/usr/lib/postgresql/*/bin/initdb"), default=None)
    if not initdb:
        raise Failed("PostgreSQL is missing; install it")
    programs = Path(initdb).resolve().parent
    # It does not run as root.
    user, port, data = "nobody" if os.getuid() == 0 else None, next(PORTS), system.folder / "data"
    data.mkdir()
    if user:
        shutil.chown(data, user)
    system.spawn([initdb, "-D", data, "--no-sync", "--encoding=UTF8", "--username=flows", "--auth=trust"], user).wait()
    server = system.spawn([programs / "postgres", "-D", data, "-h", "127.0.0.1", "-p", str(port), "-k", ""], user, signal.SIGQUIT)
    while server.poll() is None and subprocess.call([programs / "pg_isready", "-q", "-h", "127.0.0.1", "-p", str(port)]):
        time.sleep(0.2)
    system.ports = [system.start_program(python("on_dbos.py"), DATABASE_URL=f"postgresql://flows@127.0.0.1:{port}/postgres") for _ in range(NODES)]


def start_restate(system: System) -> None:
    """A deployment has one address, so all nodes share one program."""
    endpoint = next(PORTS)
    # A new cluster sometimes retries a few actions.
    system.spare_turns = 5
    system.start_program(node("on_restate.mjs"), ENDPOINT_PORT=str(endpoint), RESTATE_LOGGING="ERROR")
    [server] = TOOLS.glob("node/node_modules/@restatedev/restate-server-*/bin/restate-server")
    peers, admins = ([next(PORTS) for _ in range(NODES)] for _ in range(2))
    for ingress, peer, admin in zip(system.ports, peers, admins):
        settings = system.folder / f"n{peer}.toml"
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
        system.spawn([server, "--no-logo", "--config-file", settings], AWS_EC2_METADATA_DISABLED="true")
    system.ask(admins[0], "POST", "/deployments", {"uri": f"http://127.0.0.1:{endpoint}"})
    for port in system.ports:
        system.ask(port, "GET", "/restate/health")
