#!/usr/bin/env python3
"""What nodes show at /metrics is such as Prometheus takes, and every query of the dashboard and the alerts finds it there.

Usage: .ci/monitoring FUNK, with the path of the program.
"""

import json
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

FUNK = sys.argv[1]
DOCS = Path(__file__).parent.parent / "docs/operating/monitoring"
TIMEOUT = 60


def free(kind: socket.SocketKind, count: int) -> list[int]:
    sockets = [socket.socket(socket.AF_INET, kind) for _ in range(count)]
    for each in sockets:
        each.bind(("127.0.0.1", 0))
    ports = [each.getsockname()[1] for each in sockets]
    for each in sockets:
        each.close()
    return ports


def get(url: str) -> str:
    with urllib.request.urlopen(url, timeout=5) as answer:
        return str(answer.read(), "utf-8")


def until(what: Callable[[], str], holds: Callable[[], bool]) -> None:
    end = time.monotonic() + TIMEOUT
    while not holds():
        if time.monotonic() > end:
            sys.exit(f"waited {TIMEOUT} s in vain for {what()}")
        time.sleep(0.2)


def queries() -> Iterator[tuple[str, str]]:
    for panel in json.loads((DOCS / "grafana.json").read_text())["panels"]:
        for target in panel["targets"]:
            yield panel["title"], target["expr"].replace("$job", ".*")
    # An alert that does not fire finds nothing: what it looks at must be there.
    for expr in re.findall(r"funk_\w+", (DOCS / "alerts.yaml").read_text()):
        yield "alerts", expr


def check(folder: Path, started: list[subprocess.Popen[bytes]]) -> None:
    def start(*command: str) -> None:
        started.append(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=(folder / f"{len(started)}.log").open("w")))

    nodes, http = free(socket.SOCK_DGRAM, 4), free(socket.SOCK_STREAM, 6)
    join = ",".join(f"127.0.0.1:{port}" for port in nodes[:3])

    def node(n: int) -> None:
        start(
            FUNK, "node", "--name", f"n{n + 1}", "--listen", f"127.0.0.1:{nodes[n]}", "--join", join,
            "--bootstrap-expect", "3", "--http", str(http[n]),
        )

    for n in range(3):
        node(n)
    # A cluster of its own, for the metrics of entities. Any HTTP server will do as its program.
    start(
        FUNK, "proxy", "--name", "p1", "--listen", f"127.0.0.1:{nodes[3]}", "--bootstrap-expect", "1", "--state", "log",
        "--data-dir", f"{folder}/p1", "--node-http", f"127.0.0.1:{http[4]}", "--http", f"127.0.0.1:{http[5]}",
        "--upstream", f"http://127.0.0.1:{http[0]}", "--key", "path:1",
    )
    targets = [f"127.0.0.1:{port}" for port in [*http[:3], http[4]]]
    config: dict[str, object] = {"global": {"scrape_interval": "1s"}, "rule_files": [str(DOCS.resolve() / "alerts.yaml")]}
    config["scrape_configs"] = [{"job_name": "funk", "static_configs": [{"targets": targets}]}]
    (folder / "prometheus.yml").write_text(json.dumps(config))
    start(
        "prometheus", f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data",
        f"--web.listen-address=127.0.0.1:{http[3]}",
    )

    def found(expr: str) -> list[object]:
        try:
            query = urllib.parse.urlencode({"query": expr})
            return list(json.loads(get(f"http://127.0.0.1:{http[3]}/api/v1/query?{query}"))["data"]["result"])
        except OSError:
            return []

    until(lambda: "all nodes to serve", lambda: len(found("funk_ready == 1")) == len(targets))
    # Shards are handed over, calls go everywhere, and events are counted.
    start(FUNK, "call", "--connect", join, "--increment", "--keys", "100", "--rate", "100", "--seconds", str(TIMEOUT), "k")
    started[2].terminate()
    started[2].wait()
    node(2)
    missing = list(queries())

    def all_found() -> bool:
        missing[:] = [(title, expr) for title, expr in missing if not found(expr)]
        return not missing

    until(lambda: f"data for {missing}", all_found)
    for target in targets:
        subprocess.run(["promtool", "check", "metrics"], input=get(f"http://{target}/metrics"), text=True, check=True)
    print(f"{len(list(queries()))} queries find data on three nodes and a proxy")


def main() -> None:
    subprocess.run(["promtool", "check", "rules", DOCS / "alerts.yaml"], check=True)
    subprocess.run(["promtool", "test", "rules", DOCS / "alerts.test.yaml"], check=True)
    folder = Path(tempfile.mkdtemp())
    started: list[subprocess.Popen[bytes]] = []
    try:
        check(folder, started)
    finally:
        for process in started:
            process.kill()
            process.wait()
        shutil.rmtree(folder)


main()
