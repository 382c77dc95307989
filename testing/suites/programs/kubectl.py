"""Runs the commands at the heads of the manifests in deploy/ with bash, and plays `kubectl` for them."""

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import yaml  # type: ignore[import-untyped, unused-ignore]

from ..commands import Failed, expect
from ..postgresql import start_postgresql
from ..processes import Processes
from ..project import ROOT
from ..tools import provide
from .containers import BUCKET_PATH, HOST, Image, Machine
from .controllers import Job, Namespace

TIMEOUT = 180
FUNK_USER = 65532
SHOP_USER = 1000
# `kubectl` writes its arguments to the descriptor REQUESTS, and waits for a line on its input. The images exist already.
FUNCTIONS = """
kubectl() { printf '%s\\t' "$@" >&"$REQUESTS"; echo >&"$REQUESTS"; read -r; }
funk() { "$0" "$@" </dev/null; }
docker() { :; }
"""

T = TypeVar("T")


class Operator(Processes):
    """An empty Kubernetes cluster, and a folder with a copy of deploy/ in which the placeholders are filled in."""

    def __init__(self, funk: str, program: list[str]) -> None:
        of_image = {key: os.environ[key] for key in ("PATH", "PYTHONPATH", "PYTHONPYCACHEPREFIX") if key in os.environ}
        super().__init__(environment=of_image, timeout=TIMEOUT)
        self.funk, self.bucket, self._home = os.path.realpath(funk), self.folder / "bucket", self.folder / "home"
        self._machine = Machine(self, {"funk": Image([self.funk], FUNK_USER), "shop": Image(program, SHOP_USER)}, self.bucket)
        self._namespaces = {"default": Namespace(self._machine, "default")}
        self.bucket.mkdir()
        os.chown(self.bucket, FUNK_USER, FUNK_USER)
        shutil.copytree(ROOT / "deploy", self._home / "deploy")
        (self._home / "bucket.env").write_text("AWS_REGION=none\n")
        self.edit("s3://BUCKET", f"file://{BUCKET_PATH}")
        self.edit("YOUR PROGRAM", shlex.join(["env", "--chdir", os.getcwd(), *program]))

    def edit(self, old: str, new: str) -> None:
        """Replaces a text in all manifests."""
        manifests = [file for file in self._home.glob("deploy/*.yaml") if old in file.read_text()]
        expect(manifests, f"no manifest has `{old}`")
        for file in manifests:
            file.write_text(file.read_text().replace(old, new))

    def start_database(self) -> str:
        """Starts PostgreSQL without TLS, puts its URL into the manifests, and returns that."""
        provide("postgresql")
        url = start_postgresql(self, HOST)
        self.edit("postgres://USER:PASSWORD@HOST/DATABASE?sslmode=verify-full", url)
        return url

    def namespace(self, name: str = "default") -> Namespace:
        return self._namespaces[name]

    def until(self, what: str, attempt: Callable[[], T | None]) -> T:
        """Pods start and restart only during this wait."""

        def reconciled() -> T | None:
            for namespace in self._namespaces.values():
                namespace.reconcile()
            return attempt()

        return super().until(what, reconciled)

    def follow(self, manifest: str, block: int = 0) -> None:
        """Runs one block of the indented commands at the head of a manifest."""
        blocks = re.findall(r"(?:^#   .*\n)+", (self._home / "deploy" / manifest).read_text(), re.MULTILINE)
        script = FUNCTIONS + re.sub(r"^#   ", "", blocks[block], flags=re.MULTILINE)
        reader, writer = os.pipe()
        variables = {**self.environment, "REQUESTS": str(writer)}
        with subprocess.Popen(["bash", "-ec", script, self.funk], cwd=self._home, env=variables, stdin=subprocess.PIPE, pass_fds=[writer], bufsize=0) as shell:
            os.close(writer)
            assert shell.stdin
            try:
                with open(reader) as requests:
                    for line in requests:
                        words = line.split("\t")[:-1]
                        print(f"$ kubectl {shlex.join(words)}", flush=True)
                        self._kubectl(self.namespace(), words)
                        shell.stdin.write(b"\n")
            except BaseException:
                shell.kill()
                raise
        expect(shell.returncode == 0, f"the commands of {manifest} have exited with status {shell.returncode}")

    def _kubectl(self, namespace: Namespace, words: list[str]) -> None:
        match words:
            case ["-n", name, *rest]:
                self._kubectl(self.namespace(name), rest)
            case ["create", "namespace", name]:
                self._namespaces[name] = Namespace(self._machine, name)
            case ["create", "secret", "generic", name, *sources]:
                self._store(namespace.folder / "secret" / name, sources)
            case ["create", "configmap", name, *sources]:
                self._store(namespace.folder / "configmap" / name, sources)
            case ["create", "job", source, name] if source.startswith("--from=cronjob/"):
                namespace.create("Job", name, namespace.controllers[source.removeprefix("--from=")].spec["jobTemplate"]["spec"])
            case ["apply" | "create" as verb, "-f", file]:
                for document in yaml.safe_load_all((self._home / file).read_text()):
                    metadata = document["metadata"]
                    expect(verb == "create" or "name" in metadata, "cannot use generate name with apply")
                    expect(metadata.get("namespace") in (None, namespace.folder.name), f"{file} belongs to another namespace")
                    namespace.create(document["kind"], metadata.get("name") or metadata["generateName"] + "1", document["spec"])
            case ["rollout", "status", name]:
                self.until(f"the pods of {name}", lambda: all(pod.is_ready() for pod in namespace.controllers[name].pods))
            case ["wait", "--for=condition=Ready", "pod", selector, _timeout] if selector.startswith("--selector=app="):
                app = selector.removeprefix("--selector=app=")
                self.until(f"the pods of {app}", lambda: namespace.pods(app) and all(pod.is_ready() for pod in namespace.pods(app)))
            case ["wait", "--for=condition=Complete", name, _timeout] if isinstance(job := namespace.controllers[name], Job):
                self.until(f"the end of {name}", lambda: job.is_complete or job.has_failed())
                expect(job.is_complete, f"{name} has failed")
            case ["logs", name]:
                print(namespace.controllers[name].pods[0].log(), end="", flush=True)
            case ["delete", "job", name]:
                namespace.delete(f"job/{name}")
            case ["delete", "configmap", name]:
                shutil.rmtree(namespace.folder / "configmap" / name)
            case ["delete", "namespace", name]:
                for pod in self._namespaces.pop(name).pods():
                    pod.delete()
            case _:
                raise Failed(f"this check cannot run `kubectl {shlex.join(words)}`")

    def _store(self, folder: Path, sources: list[str]) -> None:
        """Creates a Secret or a ConfigMap, with one file for each key."""
        expect(not folder.exists(), f"{folder.name} already exists")
        folder.mkdir(parents=True)
        for source in sources:
            match source.split("=", 1):
                case ["--from-file", file]:
                    shutil.copy(self._home / file, folder)
                    pairs = []
                case ["--from-env-file", file]:
                    pairs = (self._home / file).read_text().splitlines()
                case ["--from-literal", pair]:
                    pairs = [pair]
                case _:
                    raise Failed(f"this check does not know the flag {source}")
            for key, value in (pair.split("=", 1) for pair in pairs):
                (folder / key).write_text(value)
