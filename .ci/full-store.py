#!/usr/bin/env python3
"""Fills the default store of three proxies almost to its limit, rewrites it, and restarts a node.

Usage: .ci/full-store.py FUNK

Meanwhile another key is written every 10 ms. Prints its longest stall and each node's peak memory.
Fails if a request fails, a lease expires, or a node needs more memory than the manual states.
"""

import argparse
import contextlib
import http.client
import http.server
import re
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

MEMORY_LIMIT_MIB = 1024
WRITERS = 6
connections = threading.local()


def request(host: str, method: str, path: str, body: bytes = b"") -> tuple[int, bytes]:
    """Sends a request over this thread's connection to `host`. The status is 0 if that breaks."""
    connection = vars(connections).setdefault(host, http.client.HTTPConnection(host, timeout=30))
    try:
        connection.request(method, path, body)
        response = connection.getresponse()
        return response.status, response.read()
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        return 0, str(error).encode()


class Program(http.server.BaseHTTPRequestHandler):
    """`POST /KEY/SIZE/PHASE` stores a value of that size."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            super().handle()

    def do_POST(self) -> None:
        _, _, size, phase = self.path.split("/")
        url = urllib.parse.urlsplit(self.headers["funk-state"])
        status, _ = request(url.netloc, "PUT", url.path, phase.encode().ljust(int(size)))
        self.respond(200 if status == 204 else 500)

    def do_OPTIONS(self) -> None:
        self.respond(200)

    def respond(self, status: int) -> None:
        self.wfile.write(b"HTTP/1.1 %d \r\ncontent-length: 0\r\n\r\n" % status)


def free_address(kind: socket.SocketKind = socket.SOCK_STREAM) -> str:
    with socket.socket(type=kind) as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


class Node:
    def __init__(self, command: list[str], name: str, listen: str, folder: Path) -> None:
        self.http, self.admin = free_address(), free_address()
        self.log = folder / f"{name}.log"
        self.command = [*command, "--name", name, "--listen", listen, "--data-dir", str(folder / name)]
        self.command += ["--http", self.http, "--node-http", self.admin]
        self.start()

    def start(self) -> None:
        with self.log.open("a") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)

    def wait_until_settled(self) -> None:
        deadline = time.monotonic() + 120
        while any(request(self.admin, "GET", path)[0] != 200 for path in ("/readyz", "/settledz")):
            if time.monotonic() > deadline or self.process.poll() is not None:
                sys.exit(f"a node did not settle:\n{self.log.read_text()[-2000:]}")
            time.sleep(0.1)

    def peak_mib(self) -> int:
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) >> 10


def measure(phase: str, nodes: list[Node], keys: int, size: int) -> list[str]:
    """Writes the first `keys` keys. Returns what went wrong."""
    problems: list[str] = []

    def write(node: Node, path: str) -> None:
        status, body = request(node.http, "POST", path)
        if status != 200:
            problems.append(f"{path}: {status} {body[:200]!r}")

    def fill(first: int) -> None:
        for key in range(first, keys, WRITERS):
            write(nodes[key % len(nodes)], f"/k{key}/{size}/{phase}")

    started, waits = time.monotonic(), list[float]()
    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(fill, first) for first in range(WRITERS)]
        while not waits or not all(writer.done() for writer in writers):
            sent = time.monotonic()
            write(nodes[0], f"/other/0/{len(waits)}")
            waits.append(time.monotonic() - sent)
            time.sleep(0.01)
        for writer in writers:
            writer.result()
    waits.sort()
    peaks = [node.peak_mib() for node in nodes]
    print(
        f"{phase}: {keys * size / 1e6:.0f} MB in {time.monotonic() - started:.0f} s, {len(problems)} failed; "
        f"other key: median {waits[len(waits) // 2] * 1e3:.0f} ms, longest {waits[-1] * 1e3:.0f} ms; peak MiB {peaks}",
        flush=True,
    )
    return problems + [f"{phase}: a node took {peak} MiB" for peak in peaks if peak > MEMORY_LIMIT_MIB]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("funk", help="an optimised build of the program")
    parser.add_argument("--megabytes", type=int, default=250)
    parser.add_argument("--value-bytes", type=int, default=20_000)
    options = parser.parse_args()
    keys = options.megabytes * 10**6 // options.value_bytes
    program = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Program)
    program.socket.listen(128)
    threading.Thread(target=program.serve_forever, daemon=True).start()
    addresses = [free_address(socket.SOCK_DGRAM) for _ in range(3)]
    command = [options.funk, "proxy", "--join", ",".join(addresses), "--bootstrap-expect", "3", "--state", "log"]
    command += ["--key", "path:0", "--upstream", f"http://127.0.0.1:{program.server_port}"]
    with tempfile.TemporaryDirectory() as folder:
        nodes = [Node(command, f"n{at}", address, Path(folder)) for at, address in enumerate(addresses)]
        try:
            for node in nodes:
                node.wait_until_settled()
            problems = measure("fill", nodes, keys, options.value_bytes)
            problems += measure("rewrite", nodes, keys, options.value_bytes)
            problems += [line for node in nodes for line in node.log.read_text().splitlines() if "lease expired" in line]
            nodes[-1].process.terminate()
            nodes[-1].process.wait()
            nodes[-1].start()
            nodes[-1].wait_until_settled()
            problems += measure("restart", nodes, keys // 50, options.value_bytes)
        finally:
            for node in nodes:
                node.process.kill()
                node.process.wait()
    if problems:
        sys.exit("\n".join(problems[:20]))


if __name__ == "__main__":
    main()
