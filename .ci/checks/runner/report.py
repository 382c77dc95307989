"""What a run prints: its progress, the output of failed checks, and the times."""

import json
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from .check import Check
from .execution import Result, Verdict

# Of the output of a failed check, so many last lines are printed. Its log has all.
TAIL_LINES = 150


def clock(seconds: float) -> str:
    return f"{round(seconds) // 60}:{round(seconds) % 60:02}"


def say(text: str) -> None:
    """Progress goes to standard error, so that standard output can be JSON."""
    # After the terminal has closed, the run must still stop its checks.
    with suppress(OSError):
        print(text, file=sys.stderr, flush=True)


def progress(elapsed: float, check: Check, result: Result | None, log: Path, is_verbose: bool) -> None:
    if result is None:
        say(f"[{clock(elapsed):>6}] {check.name}: started")
    elif result.verdict is Verdict.NOT_RUN:
        say(f"[{clock(elapsed):>6}] {check.name}: not run, because a build has failed")
    else:
        say(f"[{clock(elapsed):>6}] {check.name}: {result.verdict.value} after {clock(result.wall_seconds)}")
        if is_verbose or result.verdict is not Verdict.PASSED:
            lines = log.read_text(errors="replace").splitlines()
            shown = lines if is_verbose else lines[-TAIL_LINES:]
            say("\n".join([*(f"    {line}" for line in shown), f"    (from {log})"]))


def times(results: Sequence[Result], wall_seconds: float) -> str:
    rows = [["check", "result", "start", "wall", "processor"]]
    for each in results:
        rows.append([each.check.name, each.verdict.value, *map(clock, (each.start_seconds, each.wall_seconds, each.processor_seconds))])
    rows.append(["all", "", "", clock(wall_seconds), clock(sum(each.processor_seconds for each in results))])
    return "\n".join("{:<22}{:<12}{:>7}{:>8}{:>11}".format(*row) for row in rows)


def as_json(results: Sequence[Result], wall_seconds: float, **facts: object) -> str:
    checks = [
        {
            "name": each.check.name,
            "result": each.verdict.value.lower(),
            "start_seconds": round(each.start_seconds, 1),
            "wall_seconds": round(each.wall_seconds, 1),
            "processor_seconds": round(each.processor_seconds, 1),
        }
        for each in results
    ]
    return json.dumps({"checks": checks, "wall_seconds": round(wall_seconds, 1), **facts}, indent=2)
