"""Real clusters for tests, through `funk dev`."""

import importlib.metadata
import json
import os
import shlex
import shutil
import subprocess
import sysconfig
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import httpx2

from ._client import Client
from ._wire import FunkError

__all__ = ["Cluster", "program", "start"]

# In seconds, and generous for a loaded machine.
START_TIMEOUT = 180
STOP_TIMEOUT = 30


def program() -> str:
    """The path of `funk`: FUNK_PROGRAM, or the one in this package, or the one on PATH."""
    if found := os.environ.get("FUNK_PROGRAM"):
        return os.path.abspath(shutil.which(found) or found)
    with suppress(importlib.metadata.PackageNotFoundError):
        for file in importlib.metadata.files("funk-cluster") or ():
            if file.name == "funk":
                return os.path.abspath(file.locate())
    if found := shutil.which("funk"):
        return os.path.abspath(found)
    raise FileNotFoundError("the program `funk` is missing: install a wheel that carries it, or set FUNK_PROGRAM")


class Cluster(Client):
    """A client of `funk dev` that also controls its nodes. The response header `funk-owner` names a key's node."""

    def __init__(self, url: str, console: str) -> None:
        super().__init__(url)
        self.url, self.console = url, console

    def kill(self, node: str = "all") -> None:
        self._control("POST", f"nodes/{node}/kill")

    def restart(self, node: str = "all") -> None:
        """Starts a killed node, or restarts a running one gracefully. Returns once it serves."""
        self._control("POST", f"nodes/{node}/restart")

    def pause(self, node: str = "all") -> None:
        self._control("POST", f"nodes/{node}/pause")

    def resume(self, node: str = "all") -> None:
        self._control("POST", f"nodes/{node}/resume")

    def status(self) -> Any:
        return self._control("GET", "status").json()

    def is_chaos_pending(self, rounds: int = 1) -> bool:
        """Whether `--chaos` has yet to complete so many rounds, each of which kills every node. False without that flag."""
        status = self.status()
        return bool(status["chaos"] and status["rounds"] < rounds)

    def _control(self, method: str, path: str) -> httpx2.Response:
        # Without retries, which would repeat a fault.
        response = httpx2.Client.send(self, self.build_request(method, f"{self.console}/{path}", timeout=START_TIMEOUT))
        if not response.is_success:
            raise FunkError(response.status_code, response.text.strip())
        return response


@contextmanager
def start(
    arguments: str | Sequence[str], *, nodes: int = 1, cwd: str | os.PathLike[str] | None = None, env: Mapping[str, str] | None = None
) -> Iterator[Cluster]:
    """Runs `funk dev ARGUMENTS` on free ports and temporary data: `start("--key path:1 -- uvicorn app:app --port {port}")`."""
    with ExitStack() as cleanup:
        data = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="funk-"))
        command = [program(), "dev", "--json", "--nodes", str(nodes), "--http", "127.0.0.1:0", "--data-dir", data]
        command += shlex.split(arguments) if isinstance(arguments, str) else arguments
        # The virtual environment of the tests need not be activated.
        path = os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path()])
        environment = {**os.environ, "PATH": path, **(env or {})}
        process = subprocess.Popen(command, cwd=cwd, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        cleanup.callback(_stop, process)
        ready: Future[dict[str, str]] = Future()
        threading.Thread(target=_read_events, args=(process, ready), daemon=True).start()
        event = ready.result(START_TIMEOUT)
        yield cleanup.enter_context(Cluster(event["url"], event["console"]))


def _read_events(process: subprocess.Popen[bytes], ready: Future[dict[str, str]]) -> None:
    assert process.stdout
    with process.stdout:
        for event in map(json.loads, process.stdout):
            if event.get("event") == "ready" and not ready.done():
                ready.set_result(event)
    if not ready.done():
        ready.set_exception(RuntimeError(f"`funk dev` exited with status {process.wait()}; its standard error has the reason"))


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(STOP_TIMEOUT)
    process.kill()
    process.wait()
