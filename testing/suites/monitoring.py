"""Checks that Prometheus accepts the metrics of nodes, and that every query of the dashboard and the alerts finds data in them.

Usage: .ci/tool monitoring FUNK, with the path of the program.
"""

import json
import re
import subprocess
import sys
import urllib.parse
from collections.abc import Iterator

from .client import request
from .cluster import Cluster, Node, as_flags
from .commands import Failed, expect, run
from .processes import Process, until
from .project import ROOT
from .tools import provide

DOCS = ROOT / "docs/operating/monitoring"
TIMEOUT = 60


class PlainCluster(Cluster):
    """Nodes of `funk node`, without data directories."""

    def spawn_node(self, node: Node) -> Process:
        return self.spawn(node.name, [self.funk, "node", *as_flags(self.membership(node)), "--http", str(node.probe_port)])


def queries() -> Iterator[tuple[str, str]]:
    for panel in json.loads((DOCS / "grafana.json").read_text())["panels"]:
        for target in panel["targets"]:
            yield panel["title"], target["expr"].replace("$job", ".*")
    # An alert that does not fire finds nothing: what it looks at must be there.
    for expr in re.findall(r"funk_\w+", (DOCS / "alerts.yaml").read_text()):
        yield "alerts", expr


def check(cluster: PlainCluster, proxies: Cluster) -> None:
    cluster.launch(*cluster.add(3))
    # A cluster of its own, for the metrics of entities. Any HTTP server will do as its program.
    proxies.nodes = [proxy := Node("p1", proxies)]
    proxy.program_port, proxies.settings["bootstrap-expect"] = cluster.nodes[0].probe_port, "1"
    proxies.launch(proxy)
    # Only a limit that exists has gauges.
    until("a limit to be set", lambda: proxies.attempt("state", "limits", "--set", "mail", "--concurrency", "0", "--allow-unknown").returncode == 0, TIMEOUT)
    nodes, port, file = [*cluster.nodes, proxy], cluster.port(), cluster.folder / "prometheus.yml"
    config: dict[str, object] = {"global": {"scrape_interval": "1s"}, "rule_files": [str(DOCS / "alerts.yaml")]}
    config["scrape_configs"] = [{"job_name": "funk", "static_configs": [{"targets": [f"127.0.0.1:{node.probe_port}" for node in nodes]}]}]
    file.write_text(json.dumps(config))
    flags = [f"--config.file={file}", f"--storage.tsdb.path={cluster.folder}/data", f"--web.listen-address=127.0.0.1:{port}"]
    cluster.spawn("prometheus", ["prometheus", *flags])

    def found(expr: str) -> list[object]:
        response = request(port, f"/api/v1/query?{urllib.parse.urlencode({'query': expr})}", timeout=5)
        return list(json.loads(response.text)["data"]["result"]) if response.status == 200 else []

    until("all nodes to serve", lambda: len(found("funk_ready == 1")) == len(nodes), TIMEOUT)
    # Shards are handed over, calls go everywhere, and events are counted.
    cluster.spawn("calls", cluster.command("call", "--increment", "--keys", "100", "--rate", "100", "--seconds", str(TIMEOUT), "k"))
    cluster.nodes[2].proxy.stop()
    cluster.launch(cluster.nodes[2])
    missing = list(queries())

    def all_found() -> bool:
        missing[:] = [(title, expr) for title, expr in missing if not found(expr)]
        return not missing

    try:
        until("data", all_found, TIMEOUT)
    except Failed as failure:
        raise Failed(f"{failure}; these queries find none: {missing}") from None
    for node in nodes:
        metrics = node.probe("/metrics")
        expect(metrics, f"{node.name} serves no metrics")
        subprocess.run(["promtool", "check", "metrics"], input=metrics, text=True, check=True)
    print(f"{len(list(queries()))} queries find data on three nodes and a proxy")


def main() -> None:
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    provide("prometheus", "promtool")
    run("promtool", "check", "rules", DOCS / "alerts.yaml")
    run("promtool", "test", "rules", DOCS / "alerts.test.yaml")
    with PlainCluster(sys.argv[1]) as cluster, Cluster(sys.argv[1], (), "--state", "log", "--key", "path:1") as proxies:
        check(cluster, proxies)


if __name__ == "__main__":
    main()
