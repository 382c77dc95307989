"""Starts processes, waits for conditions, and leaves nothing running."""

import http.client
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TypeVar

from . import ports
from .commands import Argument, Failed, Variables, expect

# Only a hang takes so many seconds.
TIMEOUT = 120
PRINTED_LOG_LINES = 20

Command = Sequence[Argument]
T = TypeVar("T")


def until(what: str, attempt: Callable[[], T | None], timeout: float = TIMEOUT, interval: float = 0.1) -> T:
    """Repeats the attempt until its result is true, and returns that result. An error of the network counts as false."""
    deadline, last_error = time.monotonic() + timeout, ""
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
            last_error = ""
        except (OSError, http.client.HTTPException) as error:
            last_error = f": {error}"
        time.sleep(interval)
    raise Failed(f"timed out waiting for {what}{last_error}")


class Process(subprocess.Popen[bytes]):
    """The leader of a process group, so that `kill` reaches its workers too."""

    kill_signal = signal.SIGKILL
    # Whether its exit fails the check. Killing or stopping the process clears this.
    is_watched = True
    _peak_bytes = 0

    def memory_bytes(self, field: str) -> int:
        """A field of /proc/PID/status, such as `VmRSS`."""
        found = re.search(rf"^{field}:\s*(\d+) kB", Path(f"/proc/{self.pid}/status").read_text(), re.MULTILINE)
        if not found:
            raise ProcessLookupError(f"process {self.pid} has exited")
        return int(found[1]) << 10

    def peak_bytes(self) -> int:
        """The most memory that it has taken before it was stopped."""
        if self.returncode is None:
            with suppress(OSError):
                self._peak_bytes = self.memory_bytes("VmHWM")
        return self._peak_bytes

    def kill(self) -> None:
        self.peak_bytes()
        self.is_watched = False
        if self.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, self.kill_signal)

    def terminate(self) -> None:
        self.peak_bytes()
        self.is_watched = False
        super().terminate()

    def stop(self, timeout: float = TIMEOUT) -> int:
        """Asks it to exit, and returns its status."""
        self.terminate()
        return self.wait(timeout)


def kill(*processes: Process) -> None:
    """Kills all of them at once, and waits for their ends."""
    for process in processes:
        process.kill()
    for process in processes:
        process.wait()


def _unwind_on_signals() -> None:
    """Turns the signals that end a check into KeyboardInterrupt. They do not reach other process groups, so the cleanup must run."""

    def interrupt(*_: object) -> None:
        # A second signal must not cut the cleanup short, unless it comes from the keyboard.
        for number in signal.SIGTERM, signal.SIGHUP:
            signal.signal(number, lambda *_: None)
        raise KeyboardInterrupt

    if threading.current_thread() is threading.main_thread():
        for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
            if signal.getsignal(number) in (signal.SIG_DFL, signal.default_int_handler):
                signal.signal(number, interrupt)


class Processes(ExitStack):
    """Processes, their ports and a temporary folder, which all end with the `with` block. A failure prints the end of each log.

    Without `environment` the processes get the variables of this one, apart from FUNK_*, which would change the settings of nodes.
    """

    def __init__(self, *, environment: Variables | None = None, timeout: float = TIMEOUT, parent_folder: str | None = None) -> None:
        super().__init__()
        _unwind_on_signals()
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("FUNK_")}
        self.environment = dict[str, Argument](inherited if environment is None else environment)
        self.timeout = timeout
        # The latest process of each name.
        self.processes = dict[str, Process]()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(dir=parent_folder)))
        self._has_ended = False
        self.push(self._end)

    def _end(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self._has_ended = True
        if isinstance(error, Exception):
            sys.stdout.flush()
            for name in sorted(self.processes):
                print(f"-- the log of {name}", *self.log(name).splitlines()[-PRINTED_LOG_LINES:], sep="\n", file=sys.stderr)

    def port(self) -> int:
        return ports.reserve_any(self)

    def spawn(self, name: str, command: Command, env: Variables | None = None, cwd: Path | None = None, user: str | None = None) -> Process:
        """Starts a process with these further variables. A process with the name of an earlier one continues its log."""
        variables = {**self.environment, **(env or {})}
        with open(self.folder / f"{name}.log", "ab") as log:
            process = Process(command, cwd=cwd, env=variables, user=user, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0)
        self.callback(kill, process)
        self.processes[name] = process
        return process

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(errors="replace")

    def expect_alive(self) -> None:
        # The first condition ends the waits of other threads.
        expect(not self._has_ended, "the check has ended")
        for name, process in list(self.processes.items()):
            expect(process.poll() is None or not process.is_watched, f"{name} has exited with status {process.returncode}")

    def until(self, what: str, attempt: Callable[[], T | None]) -> T:
        """Like the function `until`, but fails at once if a process exits by itself."""

        def watched() -> T | None:
            self.expect_alive()
            return attempt()

        return until(what, watched, self.timeout)
