"""Measures workflows of the SDKs behind three proxies: beside DBOS and Restate, and with many stored steps.

A workflow has five steps, and its client waits for the result. Each result and the number of actions are checked.
"""

import argparse
import asyncio
import itertools
import json
import re
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager, asynccontextmanager, closing
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from systems import Command, Failed, System, node, python, running_dbos, running_funk, running_restate

IN_FLIGHT = 64
STEPS = 5
FEW_STEPS, MANY_STEPS = 50, 5_000
TURNS, WAKE_TURNS = 5, 15
# In seconds.
TURN, REQUEST_TIMEOUT = 3, 600
# Node has compiled its programs after so many workflows.
WARM_UP = 5_000
# How long a job gets to end its attempt before it is woken again.
SUSPENSION_TIME = 0.1
KEYS = itertools.count()


@dataclass
class Row:
    what: str
    rival: str
    # The seconds for one, in the median of all turns.
    ours: float
    theirs: float
    note: str = ""


def expect(what: str, found: object, wanted: object) -> None:
    if found != wanted:
        raise Failed(f"{what} is {found}, not {wanted}")


@asynccontextmanager
async def client(port: int) -> AsyncIterator[Callable[[str], Awaitable[Any]]]:
    """Posts on one connection. A library would take a noticeable part of the machine."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)

    async def request(path: str, method: str = "POST") -> Any:
        writer.write(f"{method} {path} HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-length: 0\r\n\r\n".encode())
        async with asyncio.timeout(REQUEST_TIMEOUT):
            head = await reader.readuntil(b"\r\n\r\n")
            length = re.search(rb"(?i)content-length: (\d+)", head)
            body = await reader.readexactly(int(length[1]) if length else 0)
        # Under load Restate sometimes calls a new workflow a duplicate. It runs all the same, so the client waits for its result.
        if head.startswith(b"HTTP/1.1 409") and method == "POST" and b"already invoked" in body:
            return await request(f"/restate/workflow{path.removesuffix('/run')}/attach", "GET")
        if not (length and head.startswith(b"HTTP/1.1 200")):
            raise Failed(f"{method} {path}: {(head + body).decode()}")
        return json.loads(body)

    with closing(writer):
        yield request


def await_ready(system: System) -> None:
    for port in system.ports:
        system.ask(port, "POST", f"/flows/ready-{port}/run")


async def load(system: System, seconds: float, query: str = "") -> tuple[float, float]:
    """The time and the processor time for one workflow, from a turn in which each action has run once."""
    actions, used, begun = system.actions(), system.processor_seconds(), time.monotonic()

    async def lane(port: int) -> int:
        count = 0
        async with client(port) as post:
            while not count or time.monotonic() < begun + seconds:
                expect("the result of a workflow", await post(f"/flows/flow-{next(KEYS)}/run{query}"), sum(range(STEPS + 1)))
                count += 1
        return count

    count = sum(await asyncio.gather(*map(lane, itertools.islice(itertools.cycle(system.ports), IN_FLIGHT))))
    elapsed, used = time.monotonic() - begun, system.processor_seconds() - used
    actions = system.actions() - actions
    if actions > STEPS * count and system.spare_turns:
        print(f"{actions - STEPS * count} actions ran again; repeating the turn", file=sys.stderr)
        system.spare_turns -= 1
        return await load(system, seconds, query)
    expect("the number of actions", actions, STEPS * count)
    return elapsed / count, used / count


def warm_up(system: System, is_quick: bool, *queries: str) -> None:
    await_ready(system)
    while system.actions() < STEPS * WARM_UP and not is_quick:
        for query in queries:
            asyncio.run(load(system, TURN, query))


def compare_marks(funk: Path, language: str, program: Command, is_quick: bool) -> Row:
    """In alternating turns on one cluster."""
    queries = "", "?job=marked"
    with running_funk(funk, program) as system:
        warm_up(system, is_quick, *queries)
        turns = [[asyncio.run(load(system, TURN, query)) for query in queries] for _ in range(1 if is_quick else TURNS)]
    (ours, our_use), (theirs, their_use) = (map(statistics.median, zip(*side)) for side in zip(*turns))
    note = f"; processor time for each: {our_use * 1e3:.1f} ms and {their_use * 1e3:.1f} ms"
    return Row(f"workflows of five steps without marks, from {language}", "with marks", ours, theirs, note)


def compare(funk: Path, language: str, program: Command, rival: str, running_rival: AbstractContextManager[System], is_quick: bool) -> Row:
    """One after the other, because idle nodes also use the processor."""
    medians = []
    for running in running_funk(funk, program), running_rival:
        with running as system:
            warm_up(system, is_quick, "")
            turns = [asyncio.run(load(system, seconds)) for seconds in ([1] if is_quick else [TURN] * TURNS)]
            medians.append([statistics.median(figures) for figures in zip(*turns)])
    (ours, our_use), (theirs, their_use) = medians
    note = f"; processor time for each: {our_use * 1e3:.1f} ms and {their_use * 1e3:.1f} ms"
    return Row(f"workflows of five steps from {language}, {IN_FLIGHT} at once", rival, ours, theirs, note)


async def wake(system: System, sizes: list[int], turns: int) -> list[float]:
    """For a job of each size, the time from sending an event until the job has it."""
    times: dict[int, list[float]] = {steps: [] for steps in sizes}
    attempts, actions = dict[int, int](), system.actions()
    async with client(system.ports[0]) as post:
        while min(map(len, times.values())) < turns:
            for steps in sizes:
                begun = time.monotonic()
                total, attempt = await post(f"/flows/{steps}/wake")
                # Not the first attempt, and not one that was still running.
                if attempts.get(steps, attempt) != attempt:
                    times[steps].append(time.monotonic() - begun)
                attempts[steps] = attempt
                expect("the sum of the steps", total, sum(range(steps + 1)))
                await asyncio.sleep(SUSPENSION_TIME)
    expect("the number of actions", system.actions() - actions, sum(sizes))
    return [statistics.median(times[steps]) for steps in sizes]


def replay(funk: Path, language: str, program: Command, is_quick: bool) -> Row:
    steps, turns = (2 * FEW_STEPS, 3) if is_quick else (MANY_STEPS, WAKE_TURNS)
    with running_funk(funk, program) as system:
        await_ready(system)
        many, few = asyncio.run(wake(system, [steps, FEW_STEPS], turns))
    return Row(f"waking a job with {steps:,} stored steps, from {language}", f"one with {FEW_STEPS}", many, few)


ROWS: dict[str, Callable[[Path, bool], Row]] = {
    "dbos": lambda funk, is_quick: compare(funk, "Python", python("on_funk.py"), "DBOS on PostgreSQL", running_dbos(), is_quick),
    "restate": lambda funk, is_quick: compare(funk, "Node", node("on_funk.mjs"), "Restate on three nodes", running_restate(), is_quick),
    "marks-python": lambda funk, is_quick: compare_marks(funk, "Python", python("on_funk.py"), is_quick),
    "marks-node": lambda funk, is_quick: compare_marks(funk, "Node", node("on_funk.mjs"), is_quick),
    "wake-python": lambda funk, is_quick: replay(funk, "Python", python("on_funk.py"), is_quick),
    "wake-node": lambda funk, is_quick: replay(funk, "Node", node("on_funk.mjs"), is_quick),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("funk", type=Path, help="the program to measure")
    parser.add_argument("rows", nargs="+", choices=list(ROWS), help="each takes one to three minutes")
    parser.add_argument("--quick", action="store_true", help="only check that everything runs")
    parser.add_argument("--json", action="store_true", help="print an object for each row")
    arguments = parser.parse_args()
    if not arguments.funk.is_file():
        parser.error(f"{arguments.funk} is not a file")
    for name in arguments.rows:
        print(f"measuring {name}", file=sys.stderr)
        row = ROWS[name](arguments.funk.resolve(), arguments.quick)
        text = f"{row.what}: {1 / row.ours:.1f}/s, {row.rival} {1 / row.theirs:.1f}/s, {row.theirs / row.ours:.2f} times as fast{row.note}"
        print(json.dumps(asdict(row)) if arguments.json else text, flush=True)


if __name__ == "__main__":
    try:
        main()
    except Failed as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit("interrupted; nothing is left running")
