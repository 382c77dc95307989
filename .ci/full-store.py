#!/usr/bin/env python3
"""Fills the default store of three proxies, writes to random keys, kills a node, and replaces one. All settings are the defaults.

Usage: .ci/full-store.py FUNK [--megabytes N] [--value-bytes N] [--keyed-minutes N] [--small-disks]

Meanwhile another key is written every 10 ms. Prints the rate of each phase, the longest stall of that key, and each node's peak memory.
Fails if a request fails, a value is wrong, a lease expires before the kill, or a node needs more memory than the manual states.

With --small-disks it instead fills a tmpfs of 1 GiB for each node, empties the values, and writes new ones. Run that under
`unshare --map-root-user --mount`.
"""

import argparse
import contextlib
import http.client
import http.server
import itertools
import random
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

MEMORY_LIMIT_MIB = 1024
SMALL_STORE_BYTES = 10**7
PHASE_SECONDS = 20
# Below the ports that the system assigns, so that no client takes that of a node that restarts.
PORTS = itertools.count(20_000)
WRITERS = 6
connections = threading.local()


def request(host: str, method: str, path: str, body: bytes = b"", headers: dict[str, str] | None = None) -> tuple[int, bytes]:
    """Sends a request over this thread's connection to `host`. The status is 0 if that breaks."""
    connection = vars(connections).setdefault(host, http.client.HTTPConnection(host, timeout=30))
    try:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.read()
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        return 0, str(error).encode()


class Program(http.server.BaseHTTPRequestHandler):
    """`POST /KEY/SIZE` stores a value of that size that begins with the key. `GET /KEY/SIZE` checks it."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            super().handle()

    def do_POST(self) -> None:
        _, key, size = self.path.split("/")
        url = urllib.parse.urlsplit(self.headers["funk-state"])
        status, _ = request(url.netloc, "PUT", url.path, f"{key} {time.time_ns()}".encode().ljust(int(size)))
        self.respond(200 if status == 204 else 500)

    def do_GET(self) -> None:
        _, key, size = self.path.split("/")
        url = urllib.parse.urlsplit(self.headers["funk-state"])
        _, value = request(url.netloc, "GET", url.path)
        self.respond(200 if value.startswith(f"{key} ".encode()) and len(value) == int(size) else 500)

    def do_OPTIONS(self) -> None:
        self.respond(200)

    def respond(self, status: int) -> None:
        self.wfile.write(b"HTTP/1.1 %d \r\ncontent-length: 0\r\n\r\n" % status)


def free_address() -> str:
    while True:
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp, contextlib.suppress(OSError):
            port = next(PORTS)
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
            return f"127.0.0.1:{port}"


class Node:
    def __init__(self, command: list[str], name: str, listen: str, folder: Path) -> None:
        self.http, self.admin = free_address(), free_address()
        self.log, self.directory = folder / f"{name}.log", folder / name
        self.command = [*command, "--name", name, "--listen", listen, "--data-dir", str(self.directory)]
        self.command += ["--http", self.http, "--node-http", self.admin]
        self.start()

    def start(self) -> None:
        with self.log.open("a") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def wait_until_serving(self) -> None:
        """Until it is settled, and owns shards."""
        deadline = time.monotonic() + 3_600
        while not (
            all(request(self.admin, "GET", path)[0] == 200 for path in ("/readyz", "/settledz"))
            and re.search(rb"^funk_shards_held\S* [1-9]", request(self.admin, "GET", "/metrics")[1], re.MULTILINE)
        ):
            if time.monotonic() > deadline or self.process.poll() is not None:
                sys.exit(f"a node does not serve:\n{self.log.read_text()[-2000:]}")
            time.sleep(0.1)

    def peak_mib(self) -> int:
        if self.process.poll() is not None:
            sys.exit(f"{self.log.stem} has stopped")
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) >> 10


class Load:
    """The phases, and what has gone wrong in them."""

    def __init__(self, nodes: list[Node], size: int) -> None:
        self.nodes, self.size, self.problems = nodes, size, list[str]()

    def send(self, method: str, key: int | str, size: int, is_keyed: bool) -> None:
        """Never through the last node, which is restarted."""
        headers = {"idempotency-key": str(uuid.uuid4())} if is_keyed else {}
        status, body = request(random.choice(self.nodes[:-1]).http, method, f"/k{key}/{size}", headers=headers)
        if status != 200:
            self.problems.append(f"{method} k{key}: {status} {body[:200]!r}")

    def run(self, phase: str, method: str, keys: Iterator[int], size: int = 0, is_keyed: bool = False) -> float:
        """Sends a request for each key, and returns their rate."""
        # A proxy may have closed them while they were idle.
        vars(connections).clear()
        turn, before = threading.Lock(), len(self.problems)

        def work() -> int:
            for done in itertools.count():
                with turn:
                    key = next(keys, None)
                if key is None:
                    break
                self.send(method, key, size or self.size, is_keyed)
            return done

        started, waits = time.monotonic(), list[float]()
        with ThreadPoolExecutor(WRITERS) as pool:
            workers = [pool.submit(work) for _ in range(WRITERS)]
            while not waits or not all(worker.done() for worker in workers):
                sent = time.monotonic()
                self.send("POST", "other", 0, is_keyed=True)
                waits.append(time.monotonic() - sent)
                time.sleep(0.01)
            count = sum(worker.result() for worker in workers)
        waits.sort()
        took, peaks = time.monotonic() - started, [node.peak_mib() for node in self.nodes]
        median, p99, longest = (waits[int((len(waits) - 1) * share)] * 1e3 for share in (0.5, 0.99, 1))
        print(
            f"{phase}: {count} requests in {took:.0f} s, {count / took:.0f}/s, {len(self.problems) - before} failed; "
            f"other key: median {median:.0f} ms, p99 {p99:.0f} ms, longest {longest:.0f} ms; peak MiB {peaks}",
            flush=True,
        )
        self.problems += [f"{phase}: a node took {peak} MiB" for peak in peaks if peak > MEMORY_LIMIT_MIB]
        return count / took


def random_keys(keys: int, continues: Callable[[], bool]) -> Iterator[int]:
    while continues():
        yield random.randrange(keys)


def within(seconds: float) -> Callable[[], bool]:
    end = time.monotonic() + seconds
    return lambda: time.monotonic() < end


def measure(funk: str, load: Load, keys: int, keyed_minutes: float) -> None:
    few, last = min(keys, SMALL_STORE_BYTES // load.size), load.nodes[-1]
    small = load.run("random writes to 10 MB", "POST", random_keys(few, within(PHASE_SECONDS)))
    load.run(f"filling {keys * load.size / 1e6:.0f} MB", "POST", iter(range(keys)))
    large = load.run("random writes to all", "POST", random_keys(keys, within(PHASE_SECONDS)))
    print(f"that is {large / small:.2f} of the rate with 10 MB")
    # Before the kill, which may expire leases.
    load.problems += [line for node in load.nodes for line in node.log.read_text().splitlines() if "lease expired" in line]

    last.kill()
    started = time.monotonic()
    last.start()
    last.wait_until_serving()
    print(f"after kill -9 a node serves in {time.monotonic() - started:.1f} s")

    last.kill()
    used = sum(file.stat().st_blocks for file in last.directory.iterdir()) * 512
    started = time.monotonic()
    subprocess.run([funk, "inspect", "--data-dir", last.directory], check=True, stdout=subprocess.DEVNULL)
    print(f"its directory takes {used / 1e6:.0f} MB, and funk inspect {time.monotonic() - started:.0f} s")
    shutil.rmtree(last.directory)
    last.start()
    with ThreadPoolExecutor(1) as pool:
        joined = pool.submit(last.wait_until_serving)
        # The other key keeps being written, and the workers only wait.
        load.run("a new node receives the store", "GET", iter(joined.result, None))
    load.run("random reads", "GET", random_keys(keys, within(PHASE_SECONDS / 2)))
    load.run("keyed writes of 100 B", "POST", random_keys(1_000, within(keyed_minutes * 60)), 100, is_keyed=True)


def exhaust_disks(load: Load) -> None:
    keys = itertools.count()
    load.run("filling the disks", "POST", itertools.takewhile(lambda _: not load.problems, keys))
    stored = next(keys)
    load.run("emptying the values", "POST", iter(range(stored)), 1)
    # Until here growth may be rejected as `Full`.
    load.problems = [problem for problem in load.problems if ": 507 " not in problem]
    load.run("writing half as much again", "POST", iter(range(stored, stored * 3 // 2)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("funk", help="an optimised build of the program")
    parser.add_argument("--megabytes", type=int, default=1_000)
    parser.add_argument("--value-bytes", type=int, default=20_000)
    parser.add_argument("--keyed-minutes", type=float, default=1)
    parser.add_argument("--small-disks", action="store_true")
    options = parser.parse_args()
    program = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Program)
    program.socket.listen(128)
    threading.Thread(target=program.serve_forever, daemon=True).start()
    addresses = [free_address() for _ in range(3)]
    command = [options.funk, "proxy", "--join", ",".join(addresses), "--bootstrap-expect", "3", "--state", "log"]
    command += ["--key", "path:0", "--upstream", f"http://127.0.0.1:{program.server_port}"]
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as mounts:
        for at in range(len(addresses) if options.small_disks else 0):
            subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "-o", "size=1g", "funk", f"{folder}/n{at}"], check=True)
            mounts.callback(subprocess.run, ["umount", f"{folder}/n{at}"], check=True)
        nodes = [Node(command, f"n{at}", address, Path(folder)) for at, address in enumerate(addresses)]
        load = Load(nodes, options.value_bytes)
        try:
            for node in nodes:
                node.wait_until_serving()
            if options.small_disks:
                exhaust_disks(load)
            else:
                measure(options.funk, load, options.megabytes * 10**6 // options.value_bytes, options.keyed_minutes)
        finally:
            for node in nodes:
                node.kill()
                warnings = [line for line in node.log.read_text().splitlines() if " WARN " in line or " ERROR " in line]
                print(f"{node.log.stem}: {len(warnings)} warnings", *warnings[-3:], sep="\n  ")
    if load.problems:
        sys.exit("\n".join(load.problems[:20]))


if __name__ == "__main__":
    main()
