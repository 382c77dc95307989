"""Measures three proxies on default settings through pauses, kills, overload and bursts. Prints a table in Markdown.

Each proxy has `--state log` and a program with four workers, which increments a counter. Requests are sent when they are due, whatever
became of earlier ones, and have an idempotency key only in the rows about kills. Fails if a row misses its target.
It needs a machine that is otherwise idle.
"""

import argparse
import asyncio

from ..commands import expect
from ..seeds import seed_random
from .rows import ROWS


async def main() -> None:
    parser = argparse.ArgumentParser(prog=".ci/tool load", description=__doc__)
    parser.add_argument("funk", help="an optimised build of the program")
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"any of {', '.join(ROWS)} (default: all)")
    parser.add_argument("--seconds", type=float, default=20, help="the length of each row")
    parser.add_argument("--messages", type=int, default=50_000, help="the size of the burst of messages")
    parser.add_argument("--flags", default="", help="further flags for the proxies, such as --flags=--no-shedding")
    options = parser.parse_intermixed_args()
    if unknown := set(options.rows) - set(ROWS):
        parser.error(f"there is no row {unknown.pop()}; choose from {', '.join(ROWS)}")
    seed_random()
    print("| situation | result |\n| --- | --- |")
    missed = []
    for name in options.rows or ROWS:
        situation, measure = ROWS[name]
        result, is_met = await measure(options)
        print(f"| {situation} | {result} |", flush=True)
        missed += [] if is_met else [name]
    expect(not missed, f"these rows missed their targets: {', '.join(missed)}")


if __name__ == "__main__":
    asyncio.run(main())
