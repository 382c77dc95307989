"""Runs commands, and reports the failure of a check."""

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

Argument = str | Path
# Variables that a command gets in addition to those of this process.
Variables = Mapping[str, Argument]


class Failed(Exception):
    """A check has failed. The message says why."""


def expect(holds: object, failure: str) -> None:
    if not holds:
        raise Failed(failure)


@contextmanager
def failures_reported() -> Iterator[None]:
    """Ends the program with a message instead of a traceback if a check fails or is interrupted."""
    try:
        yield
    except Failed as failure:
        sys.exit(f"FAILED: {failure}")
    except KeyboardInterrupt:
        sys.exit(130)


def environment(variables: Variables | None = None) -> dict[str, str]:
    return os.environ | {name: str(value) for name, value in (variables or {}).items()}


def _execute(command: tuple[Argument, ...], cwd: Path | None, env: Variables | None, timeout: float | None, stdout: int | None) -> str:
    line = shlex.join(map(str, command))
    # The command writes to the same file, so what was printed before it must come first.
    sys.stdout.flush()
    try:
        ran = subprocess.run(command, cwd=cwd, env=environment(env), timeout=timeout, stdout=stdout, text=True, errors="replace", check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failed(f"`{line}`: {error}") from None
    if ran.returncode != 0:
        print(ran.stdout or "", end="")
        raise Failed(f"`{line}` exited with status {ran.returncode}")
    return ran.stdout or ""


def run(*command: Argument, cwd: Path | None = None, env: Variables | None = None, timeout: float | None = None) -> None:
    """Runs a command that must succeed."""
    _execute(command, cwd, env, timeout, None)


def output(*command: Argument, cwd: Path | None = None, env: Variables | None = None, timeout: float | None = None) -> str:
    """Runs a command that must succeed, and returns its standard output without the final line break."""
    return _execute(command, cwd, env, timeout, subprocess.PIPE).rstrip("\n")


def attempt(*command: Argument, cwd: Path | None = None, env: Variables | None = None) -> tuple[int, str]:
    """Runs a command that may fail. Returns its exit status, and all that it has printed to either stream."""
    try:
        ran = subprocess.run(
            command, cwd=cwd, env=environment(env), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace", check=False
        )
    except OSError as error:
        raise Failed(f"`{shlex.join(map(str, command))}`: {error}") from None
    return ran.returncode, ran.stdout


def succeeds(*command: Argument, cwd: Path | None = None, env: Variables | None = None) -> bool:
    """Runs a command and discards its output."""
    try:
        return subprocess.run(command, cwd=cwd, env=environment(env), capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        return False
