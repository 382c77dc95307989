"""Copies of a program behind proxies, with nginx as the load balancer in front of them."""

import http.client
import os
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

# Only a hang takes so many seconds.
TIMEOUT = 120
# Three nodes start the cluster, and one more can join it.
NODES = 4

Process = subprocess.Popen[bytes]


class Failed(Exception):
    """A check has failed."""


def expect(holds: bool, failure: str) -> None:
    if not holds:
        raise Failed(failure)


@dataclass
class Response:
    status: int
    headers: http.client.HTTPMessage
    text: str


def request(port: int, target: str, headers: Sequence[str] = (), method: str = "GET") -> Response:
    """Sends the target and the header lines exactly as they are."""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT) as connection:
        lines = [f"{method} {target} HTTP/1.1", "Host: 127.0.0.1", "Content-Length: 0", *headers, "", ""]
        connection.sendall("\r\n".join(lines).encode())
        response = http.client.HTTPResponse(connection)
        response.begin()
        return Response(response.status, response.headers, response.read().decode())


def until(what: str, holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        try:
            if holds():
                return
        except (OSError, http.client.HTTPException):
            pass
        time.sleep(0.1)
    raise Failed(f"timed out waiting for {what}")


def kill(process: Process) -> None:
    """Kills its workers too."""
    if process.returncode is None:
        os.killpg(process.pid, signal.SIGKILL)


def accepts(port: int) -> bool:
    with socket.create_connection(("127.0.0.1", port), TIMEOUT):
        return True


def free_ports() -> Iterator[int]:
    """Ports below the ephemeral range, so that no client takes that of a process that restarts."""
    for port in range(20_000 + os.getpid() % 100 * 100, 32_768):
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
            except OSError:
                continue
        yield port


PORTS = free_ports()


class Node:
    """A proxy and its copy of the program."""

    program: Process
    proxy: Process

    def __init__(self, name: str) -> None:
        self.name = name
        self.peer_port, self.port, self.probe_port, self.program_port = (next(PORTS) for _ in range(4))


class Cluster:
    """The program finds its port, its name and a folder that all copies share in PORT, NAME and SHARED."""

    def __init__(self, funk: str, program: Sequence[str], flags: Sequence[str], folder: Path, cleanup: ExitStack) -> None:
        self.funk, self.program, self.flags, self.folder, self.cleanup = funk, program, flags, folder, cleanup
        self.all = [Node(f"n{number + 1}") for number in range(NODES)]
        self.nodes = self.all[:3]
        self.start(self.nodes)

    def spawn(self, log: str, command: Sequence[str], **variables: str) -> Process:
        with open(self.folder / f"{log}.log", "w") as output:
            process = subprocess.Popen(command, stdout=output, stderr=output, env={**os.environ, **variables}, process_group=0)
        self.cleanup.callback(process.wait)
        self.cleanup.callback(kill, process)
        return process

    def launch(self, nodes: Sequence[Node]) -> None:
        proxies = " ".join(str(node.port) for node in self.nodes)
        for node in nodes:
            variables = {"PORT": str(node.program_port), "NAME": node.name, "SHARED": str(self.folder / "shared")}
            node.program = self.spawn(f"{node.name}-program", self.program, PROXIES=proxies, **variables)
        seeds = ",".join(f"127.0.0.1:{node.peer_port}" for node in self.all[:3])
        for node in nodes:
            until(f"the program of {node.name}", lambda: accepts(node.program_port))
            arguments = (
                f"proxy --name {node.name} --listen 127.0.0.1:{node.peer_port} --join {seeds} --bootstrap-expect 3 "
                f"--shutdown-timeout {TIMEOUT // 2} "
                f"--http 127.0.0.1:{node.port} --node-http {node.probe_port} --upstream http://127.0.0.1:{node.program_port}"
            )
            command = [self.funk, *arguments.split(), "--data-dir", str(self.folder / node.name), *self.flags]
            node.proxy = self.spawn(node.name, command, XDG_DATA_HOME=str(self.folder))

    def start(self, nodes: Sequence[Node]) -> None:
        self.launch(nodes)
        for node in nodes:
            until(f"shards on {node.name}", lambda: "shards gained" in (self.folder / f"{node.name}.log").read_text())
        until("a settled cluster", lambda: all(request(node.probe_port, "/settledz").status == 200 for node in self.nodes))

    def join(self) -> None:
        self.nodes = self.all
        self.start(self.all[3:])

    def restart(self, node: Node) -> None:
        """Restarts the proxy and the program, which loses its memory."""
        node.proxy.terminate()
        status = node.proxy.wait(TIMEOUT)
        expect(status == 0, f"{node.name} exited with {status}")
        kill(node.program)
        node.program.wait()
        self.start([node])

    def rolling_restart(self) -> None:
        for node in self.nodes:
            self.restart(node)

    def nginx(self, upstream: str, location: str, protocol: str = "") -> int:
        """Starts nginx with these directives for the upstream `backend` and for all paths, and returns its port."""
        port = next(PORTS)
        paths = "".join(f"{kind}_temp_path {kind}; " for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
        configuration = self.folder / f"nginx-{port}.conf"
        configuration.write_text(
            f"daemon off; master_process off; pid nginx-{port}.pid; error_log stderr; events {{ worker_connections 1000; }} "
            f"http {{ access_log off; {paths} keepalive_requests 1000000; upstream backend {{ {upstream} }} "
            f"server {{ listen 127.0.0.1:{port} {protocol}; location / {{ {location} }} }} }}"
        )
        self.spawn(f"nginx-{port}", ["nginx", "-e", "stderr", "-p", str(self.folder), "-c", str(configuration)])
        until("nginx", lambda: accepts(port))
        return port

    def balancer(self) -> int:
        """Starts a load balancer that sends each request to the next proxy that runs, and returns its port."""
        return self.nginx(
            "".join(f"server 127.0.0.1:{node.port} max_fails=0; " for node in self.all),
            "proxy_pass http://backend; proxy_http_version 1.1; proxy_buffering off; proxy_set_header Host $http_host; "
            "proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $http_connection;",
        )


@contextmanager
def running(funk: str, program: Sequence[str], *flags: str) -> Iterator[Cluster]:
    """Runs a cluster of three nodes. After a failure it prints the end of each log."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as cleanup:
        try:
            yield Cluster(funk, program, flags, Path(folder), cleanup)
        except Exception:
            for log in sorted(Path(folder).glob("*.log")):
                print(f"-- {log.name}", *log.read_text(errors="replace").splitlines()[-10:], sep="\n")
            raise
