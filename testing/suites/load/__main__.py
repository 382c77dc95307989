"""Measures three nodes on default settings through pauses, kills, overload and bursts. Prints a table in Markdown.

In the first rows, each node is a proxy with `--state log` and a program with four workers, which increments a counter. The rows about
background work are repeated for each setup: a Node program behind proxies or an `App`, on the log or on PostgreSQL.

Requests are sent when they are due, whatever became of earlier ones, and have an idempotency key only in the rows about kills.
Fails if a row exceeds its bounds. It needs a machine that is otherwise idle.
"""

import argparse
import asyncio
import functools
from collections.abc import Awaitable, Callable, Iterator

from ..commands import expect
from ..seeds import seed_random
from . import background, rows
from .setups import MACHINES, SETUPS, Setup

NAMES = [*rows.ROWS, *background.ROWS]


def measurements(options: argparse.Namespace) -> Iterator[tuple[str, str, Callable[[], Awaitable[tuple[str, bool]]]]]:
    """For each line of the table: its name, its situation, and how it is measured."""
    for name in options.rows or NAMES:
        if name in rows.ROWS:
            yield name, rows.ROWS[name][0], functools.partial(rows.ROWS[name][1], options)
            continue
        situation, has_busy, measure = background.ROWS[name]
        for machine in options.machine or MACHINES:
            for setup in (Setup(options, each, machine == "busy") for each in options.setup or SETUPS):
                if has_busy or not setup.is_busy:
                    yield f"{name} ({setup})", f"{situation} ({setup})", functools.partial(measure, setup)


async def main() -> None:
    parser = argparse.ArgumentParser(prog=".ci/tool load", description=__doc__)
    parser.add_argument("funk", help="an optimised build of the program")
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"any of {', '.join(NAMES)} (default: all)")
    parser.add_argument("--benches", help="an optimised build of the package funk-benches, which has the `App`")
    parser.add_argument("--setup", action="append", choices=SETUPS, help="measure background work only on these setups")
    parser.add_argument("--machine", action="append", choices=MACHINES, help="measure it only while the cores are idle, or busy")
    parser.add_argument("--seconds", type=float, default=20, help="the length of each row; a burst is measured for at most so long")
    parser.add_argument("--size", type=int, default=50_000, help="the number of messages, timers or jobs in a burst")
    parser.add_argument("--flags", default="", help="further flags for the proxies, such as --flags=--no-shedding")
    options = parser.parse_intermixed_args()
    if unknown := set(options.rows) - set(NAMES):
        parser.error(f"there is no row {unknown.pop()}; choose from {', '.join(NAMES)}")
    lines = list(measurements(options))
    if not options.benches and any("(app" in name for name, _, _ in lines):
        parser.error("the setups with an `App` need --benches; build it with `cargo build --profile dist -p funk-benches`, or choose others with --setup")
    seed_random()
    print("| situation | result | bounds |\n| --- | --- | --- |")
    failed = []
    for name, situation, measure in lines:
        result, holds = await measure()
        print(f"| {situation} | {result} | {'held' if holds else 'exceeded'} |", flush=True)
        failed += [] if holds else [name]
    expect(not failed, f"these rows exceeded their bounds: {'; '.join(failed)}")


if __name__ == "__main__":
    asyncio.run(main())
