"""Runs a pod as a kubelet does, without Kubernetes.

Each pod gets a network namespace. Each container gets a root of its own, with only the manifest's arguments, variables, user and
mounts. The machine's programs and the checkout stand for the images, and a folder for the bucket.
"""

import ipaddress
import itertools
import os
import re
import shlex
import shutil
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from ..client import Response, request
from ..commands import expect, output
from ..processes import Process, Processes, kill
from ..project import ROOT, TARGET, TOOL
from ..tools import provide

Spec = dict[str, Any]

NETWORK = ipaddress.ip_network("10.0.0.0/16")
# The address of the check itself.
HOST = str(NETWORK[1])
# Only a container that gets its variables from this Secret has the bucket, at `BUCKET_PATH`.
BUCKET_SECRET = "shop-bucket"
BUCKET_PATH = "/bucket"
# The seconds before a container or the pod of a Job starts again. Kubernetes waits 10 s at first.
BACKOFF = 2
REQUEST_TIMEOUT = 30

_numbers = itertools.count(2)


class Image(NamedTuple):
    entrypoint: list[str]
    # Unless the manifest names one.
    user: int


class Machine(NamedTuple):
    """What all pods share."""

    processes: Processes
    images: dict[str, Image]
    bucket: Path


def enter_namespaces(module: str) -> None:
    """Runs the module again with a network, mounts and processes of its own. Returns only in that run."""
    if os.getpid() != 1:
        provide("ip")
        os.execvp("unshare", ["unshare", "--net", "--pid", "--kill-child", "--mount-proc", *TOOL, module, *sys.argv[1:]])
    os.umask(0o022)
    output("mount", "--types", "tmpfs", "run", "/run")
    for command in ("link set lo up", "link add pods address 02:00:00:00:00:01 up type bridge", f"address add {HOST}/{NETWORK.prefixlen} dev pods"):
        output("ip", *command.split())


class Pod:
    def __init__(self, machine: Machine, namespace: Path, name: str, template: Spec) -> None:
        """The folder `namespace` has `etc`, and a folder KIND/NAME for each Secret, ConfigMap and claim."""
        self.machine, self.namespace, self.name = machine, namespace, name
        self.spec: Spec = template["spec"]
        self.app: str = template["metadata"]["labels"]["app"]
        self.containers: dict[str, Spec] = {container["name"]: container for container in self.spec["containers"]}
        self.restarts = 0
        self._processes = dict[str, Process]()
        self._exited_at = dict[str, float]()

        # No two pods ever have the same address.
        number = next(_numbers)
        self._id, self.address = f"pod{number}", str(NETWORK[number])
        self._folder = namespace / self._id
        output("ip", "netns", "add", self._id)
        output("ip", "link", "add", self._id, "up", "master", "pods", "type", "veth", "peer", "name", "eth0", "netns", self._id)
        for command in (f"address add {self.address}/{NETWORK.prefixlen} dev eth0", "link set eth0 up", "link set lo up", f"route add default via {HOST}"):
            output("ip", "-netns", self._id, *command.split())
        self._volumes = {volume["name"]: self._create_volume(volume) for volume in self.spec["volumes"]}

    def _resource(self, kind: str, name: str) -> Path:
        folder = self.namespace / kind / name
        expect(folder.exists(), f"the pod {self.name} needs the {kind} {name}, which does not exist")
        return folder

    def _create_volume(self, volume: Spec) -> Path:
        folder = self._folder / "volumes" / str(volume["name"])
        if claim := volume.get("persistentVolumeClaim"):
            folder = self._resource("claim", claim["claimName"])
        folder.mkdir(parents=True, exist_ok=True)
        os.chown(folder, 0, self.spec["securityContext"].get("fsGroup", 0))
        folder.chmod(0o2777 if "emptyDir" in volume else 0o2775)
        for kind, field in (("secret", "secretName"), ("configMap", "name")):
            if source := volume.get(kind):
                for file in self._resource(kind.lower(), source[field]).iterdir():
                    Path(shutil.copy(file, folder)).chmod(source.get("defaultMode", 0o644))
        return folder

    def _value(self, variable: Spec) -> str:
        if "value" in variable:
            return str(variable["value"])
        if secret := variable["valueFrom"].get("secretKeyRef"):
            return (self._resource("secret", secret["name"]) / str(secret["key"])).read_text()
        field = variable["valueFrom"]["fieldRef"]["fieldPath"]
        return {"metadata.name": self.name, "metadata.namespace": self.namespace.name}.get(field, "1" if "hash" in field else "")

    def _variables(self, container: Spec) -> dict[str, str]:
        variables = dict[str, str]()
        for source in container.get("envFrom", []):
            ((field, reference),) = source.items()
            kind = field.removesuffix("Ref").lower()
            if not reference.get("optional") or (self.namespace / kind / reference["name"]).exists():
                variables |= {file.name: file.read_text() for file in self._resource(kind, reference["name"]).iterdir()}
        return variables | {variable["name"]: self._value(variable) for variable in container.get("env", [])}

    def _mounts(self, container: Spec, programs: Path) -> list[tuple[Path, str, bool]]:
        """Each source, with its path in the container and whether it is read-only."""
        image = {"/usr", "/bin", "/lib", "/lib64", "/dev", "/proc", sys.base_prefix, sys.prefix, str(ROOT), str(TARGET), str(programs)}
        # Some builds of Node and Python keep their shared libraries beside the folder of their programs.
        image.add(str(programs.with_name("lib")))
        mounts = [(Path(path), path, True) for path in image if Path(path).exists()] + [(self.namespace / "etc", "/etc", True)]
        mounts += [(self._volumes[mount["name"]], mount["mountPath"], mount.get("readOnly", False)) for mount in container.get("volumeMounts", [])]
        if {"secretRef": {"name": BUCKET_SECRET}} in container.get("envFrom", []):
            mounts.append((self.machine.bucket, BUCKET_PATH, False))
        # A volume at /tmp must not hide a checkout below it.
        return sorted(mounts, key=lambda mount: mount[1])

    def _start(self, name: str) -> None:
        container, root = self.containers[name], self._folder / name
        image, variables = self.machine.images[container["image"]], self._variables(container)
        security = self.spec["securityContext"] | container.get("securityContext", {})
        words = [word.replace("{port}", "$(PORT)") for word in image.entrypoint] + container.get("args", [])
        words = [re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], word) for word in words]

        script = []
        for source, path, is_read_only in self._mounts(container, Path(shutil.which(words[0]) or words[0]).parent):
            script.append(["mkdir", "--parents", f"{root}{path}"])
            script.append(["mount", "--rbind", "--options", "ro" if is_read_only else "rw", str(source), f"{root}{path}"])
        user = f"--userspec={security.get('runAsUser', image.user)}:{security.get('runAsGroup', 0)}"
        script.append(["exec", "chroot", user, f"--groups={security.get('fsGroup', '')}", str(root), "env", "--chdir", os.getcwd(), *words])
        # The mounts exist only in the container, so deleting its root afterwards does not reach them.
        command = ["ip", "netns", "exec", self._id, "unshare", "--mount", "sh", "-ec", "\n".join(map(shlex.join, script))]
        self._processes[name] = self.machine.processes.spawn(self._log_name(name), command, variables)
        self._processes[name].is_watched = False

    def _log_name(self, container: str) -> str:
        return f"{self.namespace.name}-{self.name}-{container}"

    def log(self) -> str:
        """What its containers have printed, after those of earlier pods with its name."""
        return "".join(self.machine.processes.log(self._log_name(name)) for name in self._processes)

    def _restarts_after(self, status: int) -> bool:
        return {"Always": True, "OnFailure": status != 0, "Never": False}[self.spec.get("restartPolicy", "Always")]

    def reconcile(self) -> None:
        """Starts its containers, and restarts them as its policy says."""
        for name in self.containers:
            if name not in self._processes:
                self._start(name)
            elif (status := self._processes[name].poll()) is not None and self._restarts_after(status):
                if time.monotonic() - self._exited_at.setdefault(name, time.monotonic()) >= BACKOFF:
                    del self._exited_at[name]
                    self.restarts += 1
                    self._start(name)

    def phase(self) -> str:
        statuses = [process.poll() for process in self._processes.values()]
        if not statuses or any(status is None or self._restarts_after(status) for status in statuses):
            return "Running"
        return "Failed" if any(statuses) else "Succeeded"

    def kill(self, container: str) -> None:
        kill(self._processes[container])

    def delete(self) -> None:
        """Kills it at once, as the loss of its machine does."""
        kill(*self._processes.values())
        output("ip", "link", "delete", self._id)
        output("ip", "netns", "delete", self._id)

    def request(self, port: str, path: str, headers: Sequence[str] = (), method: str = "GET", body: str = "", timeout: float = REQUEST_TIMEOUT) -> Response:
        """Sends a request to the port with this name."""
        ports = {each["name"]: each["containerPort"] for container in self.containers.values() for each in container.get("ports", [])}
        return request(ports[port], path, headers, method, body, self.address, timeout)

    def probe(self, name: str) -> Response:
        probe = next(container[name]["httpGet"] for container in self.containers.values() if name in container)
        return self.request(probe["port"], probe["path"])

    def is_ready(self) -> bool:
        return all(self.probe(name).status == 200 for name in ("startupProbe", "readinessProbe", "livenessProbe"))
