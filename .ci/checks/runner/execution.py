"""Runs checks side by side, and measures them."""

import os
import queue
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from suites.project import ROOT
from suites.tools import provide
from .check import Check, Load
from .selection import Task

# The priority of each kind of check. Cargo comes before other processor-bound work, because other checks wait for its builds.
NICENESS = {Load.CARGO: 12, Load.PROCESSOR: 19, Load.CLOCK: 0, Load.IDLE: 0}
# How long an interrupted check may take to stop its own processes, before it is killed.
GRACE_SECONDS = 10


class Verdict(Enum):
    PASSED = "passed"
    FAILED = "FAILED"
    # A build that it needs has failed, or the run has ended early.
    NOT_RUN = "not run"
    INTERRUPTED = "interrupted"


@dataclass(frozen=True)
class Result:
    check: Check
    verdict: Verdict
    start_seconds: float = 0
    wall_seconds: float = 0
    # Processes that outlive their parents, such as a PostgreSQL server, are not counted.
    processor_seconds: float = 0


def capacities(cores: int) -> dict[Load, int]:
    """How many checks of each kind may run at once. With fewer than two cores each, checks on the wall clock would miss timeouts."""
    return {Load.CARGO: 1, Load.PROCESSOR: cores, Load.CLOCK: max(1, cores // 2), Load.IDLE: 1}


def fits(load: Load, running: Sequence[Load], capacity: Mapping[Load, int]) -> bool:
    if load is Load.IDLE or Load.IDLE in running:
        return not running
    return running.count(load) < capacity[load]


class Run:
    """Starts each task as soon as its builds have passed, its tools are installed and the machine has room.

    Among tasks that could start, the first of the table does. `environment` returns the variables of a task. `report` is told when
    a task starts, with no result, and when it ends.
    """

    def __init__(
        self,
        tasks: Sequence[Task],
        logs: Path,
        capacity: Mapping[Load, int],
        environment: Callable[[Task], Mapping[str, str]],
        report: Callable[[Check, Result | None], None],
    ) -> None:
        self.tasks, self.logs, self.capacity, self.environment, self.report = tasks, logs, capacity, environment, report
        self.began = 0.0
        self.waiting = list(tasks)
        self.running: dict[Check, subprocess.Popen[bytes]] = {}
        self.results: dict[str, Result] = {}
        self.installations: dict[str, Future[None]] = {}
        # The result of a task, or None after an installation.
        self.events: queue.Queue[Result | None] = queue.Queue()
        self.is_stopping = False

    def log(self, check: Check) -> Path:
        return self.logs / f"{check.name}.log"

    def elapsed(self) -> float:
        return time.monotonic() - self.began

    def complete(self, fail_fast: bool = False) -> list[Result]:
        """Returns the results in the order of the tasks. A KeyboardInterrupt stops all tasks, and still returns."""
        self.began = time.monotonic()
        self.logs.mkdir(parents=True, exist_ok=True)
        # Installing waits for the network and the disk, so it overlaps with the builds.
        installer = ThreadPoolExecutor(1)
        for tool in dict.fromkeys(tool for task in self.tasks for tool in (*task.check.tools, *task.check.optional_tools)):
            self.installations[tool] = installer.submit(provide, tool)
            self.installations[tool].add_done_callback(lambda _: self.events.put(None))
        try:
            with suppress(KeyboardInterrupt):
                while not (fail_fast and self._has_failure()) and self._start_ready_tasks():
                    self._record(self.events.get())
        finally:
            self._stop()
            # This waits for the current installation, instead of leaving a package half installed.
            installer.shutdown(cancel_futures=True)
        return [self.results.get(task.check.name, Result(task.check, Verdict.NOT_RUN)) for task in self.tasks]

    def _has_failure(self) -> bool:
        return any(result.verdict is Verdict.FAILED for result in self.results.values())

    def _start_ready_tasks(self) -> bool:
        """Returns whether a task is left."""
        for task in list(self.waiting):
            check = task.check
            builds = [self.results.get(name) for name in check.after]
            if any(build and build.verdict is not Verdict.PASSED for build in builds):
                self.waiting.remove(task)
                self._record(Result(check, Verdict.NOT_RUN))
            elif all(builds) and self._has_its_tools(check) and fits(check.load, [each.load for each in self.running], self.capacity):
                self.waiting.remove(task)
                self._start(task)
        return bool(self.waiting or self.running)

    def _has_its_tools(self, check: Check) -> bool:
        # An installation would disturb a measurement.
        tools = self.installations if check.load is Load.IDLE else (*check.tools, *check.optional_tools)
        return all(self.installations[tool].done() for tool in tools)

    def _start(self, task: Task) -> None:
        check = task.check
        if errors := [error for tool in check.tools if (error := self.installations[tool].exception())]:
            self.log(check).write_text("".join(f"{error}\n" for error in errors))
            self._record(Result(check, Verdict.FAILED, self.elapsed()))
            return
        command = ["nice", "-n", str(NICENESS[check.load]), "bash", "-euo", "pipefail", "-c", check.command]
        with self.log(check).open("w") as log:
            # A process group, so that all of the check can be stopped. In a session of its own, Linux would ignore its priority.
            process = subprocess.Popen(
                command, cwd=ROOT, env=self.environment(task), stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0
            )
        self.running[check] = process
        threading.Thread(target=self._await_end, args=(check, process, self.elapsed()), daemon=True).start()
        self.report(check, None)

    def _await_end(self, check: Check, process: subprocess.Popen[bytes], start: float) -> None:
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        end = self.elapsed()
        # Bash ends at once when it is interrupted. Its commands first stop the clusters that they have started.
        deadline = time.monotonic() + (GRACE_SECONDS if self.is_stopping else 0)
        while time.monotonic() < deadline and _signal_group(process, 0):
            time.sleep(0.05)
        _signal_group(process, signal.SIGKILL)
        verdict = Verdict.INTERRUPTED if self.is_stopping else Verdict.PASSED if status == 0 else Verdict.FAILED
        self.events.put(Result(check, verdict, start, end - start, usage.ru_utime + usage.ru_stime))

    def _record(self, result: Result | None) -> None:
        if result:
            self.running.pop(result.check, None)
            self.results[result.check.name] = result
            self.report(result.check, result)

    def _stop(self) -> None:
        self.is_stopping = True
        # Not SIGINT, which the background commands of a shell ignore. A second Ctrl-C skips the wait.
        for number, timeout in ((signal.SIGTERM, GRACE_SECONDS), (signal.SIGKILL, None)):
            for process in self.running.values():
                _signal_group(process, number)
            with suppress(queue.Empty, KeyboardInterrupt):
                while self.running:
                    self._record(self.events.get(timeout=timeout))


def _signal_group(process: subprocess.Popen[bytes], number: int) -> bool:
    """Returns whether the group still has a process."""
    try:
        os.killpg(process.pid, number)
    except (ProcessLookupError, PermissionError):
        return False
    return True
