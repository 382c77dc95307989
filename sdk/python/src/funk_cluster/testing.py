"""Real clusters for tests, through `funk dev`."""

import functools
import importlib.metadata
import json
import os
import shlex
import shutil
import subprocess
import sysconfig
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx2

from ._client import Client
from ._keys import Key, key_text
from ._kind import Kind
from ._tasks import logger
from ._wire import FunkError, T, named, operation, query

__all__ = ["Cluster", "program", "start"]

# In seconds, and generous for a loaded machine.
START_TIMEOUT = 180
STOP_TIMEOUT = 30
LISTING_TIMEOUT = 20
POLL_INTERVAL = 0.1
FAILOVER_TIMEOUT = 60
# A node may freeze while it has a request. A batch may also wait for the entity's lock.
BEGIN_TIMEOUT, BATCH_TIMEOUT = 10, 35
NOT_THE_OWNER = (410, 421, 502, 503, 504)
COMMIT, ROLLBACK = operation("POST", "/commit"), operation("POST", "/rollback")

# Sends operations in one transaction, and returns their replies.
Send = Callable[..., Any]

# The unread signals that have failed a test, by cluster and job. Later tests on the same cluster find them too.
_reported: set[tuple[str, str]] = set()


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
        self.url = url
        """The address in front of all nodes."""
        self.console = console
        """The URL of the console. It contains the console's token."""

    def kill(self, node: str = "all") -> None:
        """Kills a node and its program, as a crash would."""
        self._control("POST", f"nodes/{node}/kill")

    def restart(self, node: str = "all") -> None:
        """Starts a killed node, or restarts a running one gracefully. Returns once it serves."""
        self._control("POST", f"nodes/{node}/restart")

    def pause(self, node: str = "all") -> None:
        """Freezes a node until `resume`."""
        self._control("POST", f"nodes/{node}/pause")

    def resume(self, node: str = "all") -> None:
        """Lets a paused node continue."""
        self._control("POST", f"nodes/{node}/resume")

    def status(self) -> Any:
        """The nodes and the progress of `--chaos`, as the console of `funk dev` reports them."""
        return self._control("GET", "status").json()

    def is_chaos_pending(self, rounds: int = 1) -> bool:
        """Whether `--chaos` has yet to complete so many rounds, each of which kills every node. False without that flag.

        Every second round also keeps a node down, and freezes one, for longer than connections last.
        """
        status = self.status()
        return bool(status["chaos"] and status["rounds"] < rounds)

    def fire_timer(self, kind: Kind | str, key: Key, name: str) -> None:
        """Makes a timer due, and returns once its handler has run. Raises `FunkError` with 404 if it is not set.

        A repeating timer then no longer repeats.
        """
        timer, is_in_doubt = named("timers", name), False
        first = None

        def fire(send: Send) -> None:
            nonlocal first, is_in_doubt
            [found] = send(operation("GET", timer))
            # After a commit that has got no reply, another time shows that the timer has fired.
            if found["status"] == 404 or (is_in_doubt and found != first):
                send(ROLLBACK)
                if not is_in_doubt:
                    raise FunkError(404, f"the entity has no timer {name}")
                return
            first, is_in_doubt = found, True
            send(operation("PUT", f"{timer}?at={time.time() - 1:f}"), COMMIT)

        self._transact(kind, key, fire)
        # A transaction begins after the timers that are due, and its read waits until their changes are durable.
        self._transact(kind, key, lambda send: send(operation("GET", timer), ROLLBACK))

    def skip_wait(self, kind: Kind | str, key: Key, job: str, name: str | None = None, *, timeout: float = 30) -> None:
        """Waits until a job sleeps, waits, backs off or queues for a limit, and lets that time pass. `name` chooses the sleep, wait or step.

        For a queued step, one period of the limit's rate passes, which refills the rate. The limit's concurrency still applies.

        The job continues in the background. Raises `FunkError` with 404 if it has ended, or does not wait within `timeout` seconds.
        """
        path, is_in_doubt = named("jobs", job), False

        def skip(send: Send) -> bool | None:
            """Whether the wait is over. None if the job has yet to reach it."""
            nonlocal is_in_doubt
            skipped, found = send(operation("POST", path + (named("skip", name) if name else "/skip")), operation("GET", path))
            if skipped["status"] == 404:
                send(ROLLBACK)
                # A commit that has got no reply may have ended the wait.
                return is_in_doubt or (False if found["status"] == 404 else None)
            is_in_doubt = True
            send(COMMIT)
            return True

        deadline = time.monotonic() + timeout
        while (is_over := self._transact(kind, key, skip)) is None and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL)
        if not is_over:
            raise FunkError(404, f"the job {job} has ended, or does not wait for {name or 'a signal, a time, a retry or a limit'}")

    def check_signals(self) -> None:
        """Raises `AssertionError` if a job of a kind with `strict_jobs` has left a signal unread, and nothing has taken it. Each job fails one check.

        The fixture `funk` and `start` call it at their end. Call it after each test that shares a cluster with others.
        """
        jobs = {(self.url, f"{job['kind']} {json.dumps(job.get('key'))} {json.dumps(job['job'])}") for job in self._unread() if job.get("reported")}
        if new := sorted(jobs - _reported):
            _reported.update(new)
            advice = "register a handler with `.on_unread`, or call take_unread_signals()"
            raise AssertionError(f"these jobs have left signals unread: {', '.join(job for _, job in new)}; {advice}")

    def _unread(self) -> list[Any]:
        """The jobs that have left signals unread. Empty if the cluster cannot tell, as when the test has killed it."""
        deadline = time.monotonic() + FAILOVER_TIMEOUT
        while True:
            try:
                status = self.status()
                running = [node for node in status["nodes"] if node["state"] == "running" and node.get("connect")]
                if 2 * len(running) <= len(status["nodes"]):
                    return []
                command = [program(), "state", "jobs", "--state", "unread", "--json", "--cluster", status["cluster"], "--connect", running[0]["connect"]]
                return [*map(json.loads, subprocess.run(command, capture_output=True, check=True, timeout=LISTING_TIMEOUT).stdout.splitlines())]
            except (OSError, FunkError, subprocess.SubprocessError, httpx2.TransportError) as error:
                # Only the command fails in a failover.
                if not isinstance(error, subprocess.SubprocessError) or time.monotonic() >= deadline:
                    logger.warning("the check for unread signals has failed: %s", error)
                    return []
            time.sleep(POLL_INTERVAL)

    def _transact(self, kind: Kind | str, key: Key, work: Callable[[Send], T]) -> T:
        """Runs `work` in a transaction on the entity's owner. After a failover it runs again, although its commit may have succeeded."""
        entity = query({"key": key_text(key), "kind": kind if isinstance(kind, str) else kind.name})
        deadline, reason = time.monotonic() + FAILOVER_TIMEOUT, "none is running"
        while True:
            for node in self.status()["nodes"]:
                if node["state"] != "running" or not node["state_url_file"]:
                    continue
                try:
                    url = self._once("POST", Path(node["state_url_file"]).read_text().strip() + entity, BEGIN_TIMEOUT).headers["location"]
                    return work(functools.partial(self._batch, url))
                except (OSError, httpx2.TransportError, FunkError) as error:
                    if isinstance(error, FunkError) and error.status not in NOT_THE_OWNER:
                        raise
                    reason = str(error)
            if time.monotonic() >= deadline:
                raise FunkError(503, f"no node serves this key's state ({reason}); restart or resume the nodes first")
            time.sleep(POLL_INTERVAL)

    def _batch(self, url: str, *operations: str) -> Any:
        return self._once("POST", f"{url}/batch", BATCH_TIMEOUT, f"[{','.join(operations)}]").json()

    def _control(self, method: str, path: str) -> httpx2.Response:
        return self._once(method, f"{self.console}/{path}", START_TIMEOUT)

    def _once(self, method: str, url: str, timeout: float, content: str | None = None) -> httpx2.Response:
        """Without retries, which would repeat a fault or a commit."""
        response = httpx2.Client.send(self, self.build_request(method, url, content=content, timeout=timeout))
        if not response.is_success:
            raise FunkError(response.status_code, response.text.strip())
        return response


@contextmanager
def start(
    arguments: str | Sequence[str], *, nodes: int = 1, cwd: str | os.PathLike[str] | None = None, env: Mapping[str, str] | None = None
) -> Iterator[Cluster]:
    """Runs `funk dev ARGUMENTS` on free ports and temporary data: `start("-- uvicorn app:app --port {port}")`.

    Use it in a `with` block, as for a fixture with a wider scope than `funk`. The end of the block calls `Cluster.check_signals`.
    """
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
        yield (cluster := cleanup.enter_context(Cluster(event["url"], event["console"])))
        cluster.check_signals()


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
