"""Runs an SDK's shop as the sidecar manifests say, without Kubernetes. It needs root, `ip` and PyYAML.

Usage: .ci/tool programs.pods FUNK python|typescript COMMAND..., in the program's folder.

Each pod gets a network namespace. Each container gets a root of its own, with only the manifest's arguments, variables, user and
mounts. The machine's programs and the checkout stand for the images, and the log store for the Deployment's database.
"""

import json
import os
import re
import shlex
import shutil
import sys
from pathlib import Path
from typing import Any, NamedTuple

import yaml  # type: ignore[import-untyped, unused-ignore]

from ..client import UNAVAILABLE, request
from ..commands import expect, output
from ..processes import Process, Processes, kill
from ..project import ROOT, TARGET, TOOL
from ..tools import provide

MANIFESTS = ("kubernetes-proxy.yaml", "kubernetes-deployment.yaml")
TIMEOUT = 180
# The user of each image, unless the manifest names one.
IMAGE_USERS = {"funk": 65532, "shop": 1000}
SECRET_VALUES = {("shop-store", "url"): "log"}

Spec = dict[str, Any]


class Shop(NamedTuple):
    """The requests that place an order, and a route without a key that queries it."""

    order: list[tuple[str, str, object]]
    unpaid: str


SHOPS = {
    "python": Shop(
        [
            ("PUT", "/users/ann?address=home", None),
            ("POST", "/stock/figs?count=1", None),
            ("POST", "/carts/ann/items?sku=figs", None),
            ("POST", "/carts/ann/checkout", None),
        ],
        "/unpaid-orders",
    ),
    "typescript": Shop(
        [
            ("POST", "/users", {"id": "ann", "name": "Ann"}),  # a call from a route without a key
            ("POST", "/stock/figs/deliveries", {"count": 1}),
            ("POST", "/carts/ann/items/figs", None),
            ("POST", "/carts/ann/checkout", None),
        ],
        "/unpaid",
    ),
}


class Pod:
    def __init__(self, spec: Spec, number: int, processes: Processes) -> None:
        self.spec, self.place, self.processes = spec, processes.folder, processes
        self.name, self.address = f"shop-{number}", f"10.0.0.{number + 2}"
        output("ip", "netns", "add", self.name)
        processes.callback(output, "ip", "netns", "delete", self.name)
        output("ip", "link", "add", self.name, "up", "master", "pods", "type", "veth", "peer", "name", "eth0", "netns", self.name)
        processes.callback(output, "ip", "link", "delete", self.name)
        for command in (f"address add {self.address}/24 dev eth0", "link set eth0 up", "link set lo up", "route add default via 10.0.0.1"):
            output("ip", "-netns", self.name, *command.split())
        for volume in spec["volumes"]:
            self.create_volume(volume)

    def create_volume(self, volume: Spec) -> None:
        folder, group = self.place / self.name / "volumes" / volume["name"], self.spec["securityContext"].get("fsGroup", 0)
        folder.mkdir(parents=True)
        os.chown(folder, 0, group)
        folder.chmod(0o2777 if "emptyDir" in volume else 0o2775)
        if source := volume.get("secret") or volume.get("configMap"):
            for file in (self.place / (source.get("secretName") or source["name"])).iterdir():
                Path(shutil.copy(file, folder)).chmod(source.get("defaultMode", 0o644))

    def value(self, variable: Spec) -> str:
        if "value" in variable:
            return str(variable["value"])
        if secret := variable["valueFrom"].get("secretKeyRef"):
            return SECRET_VALUES[secret["name"], secret["key"]]
        field = variable["valueFrom"]["fieldRef"]["fieldPath"]
        return self.name if field == "metadata.name" else "1" if "hash" in field else ""

    def container(self, name: str) -> Spec:
        return next(dict(each) for each in self.spec["containers"] if each["name"] == name)

    def start(self, name: str, entrypoint: list[str]) -> Process:
        container, root = self.container(name), self.place / self.name / name
        security = self.spec["securityContext"] | container.get("securityContext", {})
        variables = {variable["name"]: self.value(variable) for variable in container.get("env", [])}
        words = [word.replace("{port}", "$(PORT)") for word in entrypoint] + container.get("args", [])
        words = [re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], word) for word in words]

        programs = Path(shutil.which(words[0]) or words[0]).parent
        image = {"/usr", "/bin", "/lib", "/lib64", "/dev", "/proc", sys.base_prefix, sys.prefix, str(ROOT), str(TARGET), str(programs)}
        # Some builds of Node and Python keep their shared libraries beside the folder of their programs.
        image.add(str(programs.with_name("lib")))
        mounts = [(Path(path), path, True) for path in sorted(image) if Path(path).exists()] + [(self.place / "etc", "/etc", True)]
        for mount in container.get("volumeMounts", []):
            mounts.append((root.with_name("volumes") / mount["name"], mount["mountPath"], mount.get("readOnly", False)))
        script = []
        for source, path, is_read_only in mounts:
            Path(f"{root}{path}").mkdir(parents=True, exist_ok=True)
            script.append(["mount", "--rbind", "--options", "ro" if is_read_only else "rw", str(source), f"{root}{path}"])
        user = f"--userspec={security.get('runAsUser', IMAGE_USERS[container['image']])}:{security.get('runAsGroup', 0)}"
        script.append(["exec", "chroot", user, f"--groups={security.get('fsGroup', '')}", str(root), "env", "--chdir", os.getcwd(), *words])
        # The mounts exist only in the container, so deleting its root afterwards does not reach them.
        command = ["ip", "netns", "exec", self.name, "unshare", "--mount", "sh", "-ec", "\n".join(map(shlex.join, script))]
        return self.processes.spawn(f"{self.name}-{name}", command, variables)

    def await_response(self, method: str, path: str, body: object = None, port: str = "http", wanted: str = "") -> None:
        """Repeats a request while the pod is unavailable, or the response lacks the wanted text."""
        number = next(each["containerPort"] for each in self.container("proxy")["ports"] if each["name"] == port)
        headers = ["Content-Type: application/json"] + ([] if method == "GET" else [f"Idempotency-Key: {path}"])

        def attempt() -> bool:
            response = request(number, path, headers, method, json.dumps(body) if body else "", self.address, TIMEOUT)
            expect(response.status < 300 or response.status in UNAVAILABLE, f"{method} {path} on {self.name}: {response.status} {response.text}")
            if response.status in UNAVAILABLE or wanted not in response.text:
                raise ConnectionError(f"{response.status} {response.text}")
            return True

        self.processes.until(f"{method} {path} on {self.name}", attempt)

    def await_probes(self) -> None:
        for name in ("startupProbe", "readinessProbe", "livenessProbe"):
            probe = self.container("proxy")[name]["httpGet"]
            self.await_response("GET", probe["path"], port=probe["port"])


def check(manifest: str, funk: str, shop: Shop, program: list[str], processes: Processes) -> None:
    documents = list(yaml.safe_load_all((ROOT / "deploy" / manifest).read_text()))
    workload = next(each["spec"] for each in documents if "template" in each["spec"])
    service = next(each["metadata"]["name"] for each in documents if each["spec"].get("clusterIP") == "None")
    spec = workload["template"]["spec"]
    spec["volumes"] += [claim["metadata"] for claim in workload.get("volumeClaimTemplates", [])]

    place = processes.folder
    for folder in ("shop-routes", "etc"):
        (place / folder).mkdir()
    output(funk, "routes", "--output", place / "shop-routes/funk.routes", "--", *program)
    output(funk, "ca", "init", place / "shop-certificates")
    output(funk, "ca", "issue", place / "shop-certificates", "nodes", "--any-node")
    (place / "shop-certificates/ca.key").unlink()
    pods = [Pod(spec, number, processes) for number in range(workload["replicas"])]
    (place / "etc/hosts").write_text("".join(f"{pod.address} {service}\n" for pod in pods))
    (place / "etc/host.conf").write_text("multi on\n")
    proxies = []
    for pod in pods:
        pod.start("program", program)
        proxies.append(pod.start("proxy", [funk]))
    for pod in pods:
        pod.await_probes()

    for method, path, body in shop.order:
        pods[0].await_response(method, path, body)
    for pod in pods:
        pod.await_response("GET", shop.unpaid, wanted="figs")
    # The program must find the new secret URL.
    kill(proxies[0])
    pods[0].start("proxy", [funk])
    pods[0].await_probes()
    pods[0].await_response("GET", shop.unpaid, wanted="figs")
    print(f"{manifest}: each of {len(pods)} pods finds the order, the first also after its proxy has restarted", flush=True)


def main() -> None:
    if len(sys.argv) < 4 or sys.argv[2] not in SHOPS or os.geteuid() != 0:
        sys.exit(__doc__)
    if os.getpid() != 1:
        provide("ip")
        os.execvp("unshare", ["unshare", "--net", "--pid", "--kill-child", "--mount-proc", *TOOL, "programs.pods", *sys.argv[1:]])
    os.umask(0o022)
    output("mount", "--types", "tmpfs", "run", "/run")
    for command in ("link set lo up", "link add pods address 02:00:00:00:00:01 up type bridge", "address add 10.0.0.1/24 dev pods"):
        output("ip", *command.split())
    of_image = {key: os.environ[key] for key in ("PATH", "PYTHONPATH", "PYTHONPYCACHEPREFIX") if key in os.environ}
    for manifest in MANIFESTS:
        with Processes(environment=of_image, timeout=TIMEOUT) as processes:
            check(manifest, os.path.realpath(sys.argv[1]), SHOPS[sys.argv[2]], sys.argv[3:], processes)
        output("ip", "neighbour", "flush", "all")


if __name__ == "__main__":
    main()
