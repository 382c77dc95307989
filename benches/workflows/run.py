"""Measures workflows of the SDKs behind three proxies: beside DBOS and Restate, with children, with many stored steps, and under limits.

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
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, closing
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from systems import Cluster, Command, Failed, System, node, python, running_dbos, running_funk, running_restate, until

IN_FLIGHT = 64
STEPS = 5
CHILDREN, MANY_CHILDREN = 1_000, 10_000
FEW_STEPS, MANY_STEPS = 50, 5_000
TURNS, LIMIT_TURNS, WAKE_TURNS = 5, 3, 15
# In seconds.
TURN, REQUEST_TIMEOUT = 3, 600
# Node has compiled its programs after so many workflows.
WARM_UP = 5_000
# How long a job gets to end its attempt before it is woken again.
SUSPENSION_TIME = 0.1
QUEUED_JOBS, JOBS_PER_ENTITY = 100_000, 10
PROBES = 15
# In seconds: for how long the writes of a cluster without work are counted.
IDLE_TIME = 5
# In seconds. The count of a long queue may be a minute old.
COUNT_TIMEOUT = 120
RECORDS, SUSPENSIONS, RESULTS = "funk_entities_commit_records_sum", "funk_entities_job_waits_total", "funk_entities_job_steps_total"
KEYS = itertools.count()
# A request with this query has the header of a sampled trace.
TRACED, TRACEPARENT = "?traced", f"traceparent: 00-{'1' * 32}-{'2' * 16}-01\r\n"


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
        trace = TRACEPARENT * path.endswith(TRACED)
        writer.write(f"{method} {path} HTTP/1.1\r\nhost: 127.0.0.1\r\n{trace}content-length: 0\r\n\r\n".encode())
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


def medians(sides: list[tuple[System, str]], is_quick: bool, count: int = TURNS) -> list[list[float]]:
    """The figures of `load` for each system and query, from alternating turns."""
    turns = [[asyncio.run(load(system, 1 if is_quick else TURN, query)) for system, query in sides] for _ in range(1 if is_quick else count)]
    return [[statistics.median(figures) for figures in zip(*side)] for side in zip(*turns)]


def duration(seconds: float) -> str:
    return f"{seconds * 1e3:.1f} ms" if seconds < 1 else f"{seconds:.1f} s"


def row_of(what: str, rival: str, ours: list[float], theirs: list[float]) -> Row:
    return Row(what, rival, ours[0], theirs[0], f"; processor time {duration(ours[1])} and {duration(theirs[1])}")


def compare_marks(funk: Path, language: str, program: Command, is_quick: bool) -> Row:
    """In alternating turns on one cluster."""
    queries = "", "?job=marked"
    with running_funk(funk, program) as system:
        warm_up(system, is_quick, *queries)
        figures = medians([(system, query) for query in queries], is_quick)
    return row_of(f"workflows of five steps without marks, from {language}", "with marks", *figures)


def compare(funk: Path, language: str, program: Command, rival: str, running_rival: AbstractContextManager[System], is_quick: bool) -> Row:
    """One after the other, because idle nodes also use the processor."""
    figures = []
    for running in running_funk(funk, program), running_rival:
        with running as system:
            warm_up(system, is_quick, "")
            figures += medians([(system, "")], is_quick)
    return row_of(f"workflows of five steps from {language}, {IN_FLIGHT} at once", rival, *figures)


def warm_medians(sides: list[tuple[System, str]], is_quick: bool, count: int = TURNS) -> list[list[float]]:
    """For programs in Python, which compiles nothing while it runs. One short turn opens their connections."""
    for system, _ in sides:
        await_ready(system)
    first = medians(sides, is_quick=True)
    return first if is_quick else medians(sides, is_quick, count)


def compare_limits(funk: Path, is_quick: bool) -> Iterator[Row]:
    """A limited step always has a mark, so the unlimited ones have theirs too."""
    what = f"workflows of five limited steps from Python, {IN_FLIGHT} at once"
    with running_funk(funk, python("on_funk.py")) as system:
        limited, unlimited = warm_medians([(system, "?job=limited"), (system, "?job=marked")], is_quick, LIMIT_TURNS)
    yield row_of(what, "without a limit", limited, unlimited)
    with running_dbos(HAS_QUEUE="1") as system:
        steps, workflows = warm_medians([(system, "?job=limited"), (system, "?job=queued")], is_quick, LIMIT_TURNS)
    yield row_of(what, "DBOS with each step in a queue", limited, steps)
    yield row_of(what, "DBOS with each workflow in a queue", limited, workflows)


async def run_children(system: System, count: int) -> list[float]:
    """The time and the processor time for one parent, each of whose children has one step."""
    actions, used, begun = system.actions(), system.processor_seconds(), time.monotonic()
    async with client(system.ports[0]) as post:
        expect("the sum of the children", await post(f"/flows/flow-{next(KEYS)}/children?count={count}"), sum(range(count)))
    figures = [time.monotonic() - begun, system.processor_seconds() - used]
    expect("the number of actions", system.actions() - actions, count)
    return figures


def median_of_children(system: System, count: int, turns: int) -> list[float]:
    await_ready(system)
    return [statistics.median(figures) for figures in zip(*(asyncio.run(run_children(system, count)) for _ in range(turns)))]


def compare_children(funk: Path, is_quick: bool) -> Iterator[Row]:
    few, many, turns = (10, 100, 1) if is_quick else (CHILDREN, MANY_CHILDREN, LIMIT_TURNS)
    with running_funk(funk, python("on_funk.py")) as system:
        ours, ours_of_many = median_of_children(system, few, turns), median_of_children(system, many, 1)
    with running_dbos(HAS_CHILDREN="1") as system:
        theirs = median_of_children(system, few, turns)
    yield row_of(f"a parent with {few:,} children from Python", "DBOS with a queue", ours, theirs)
    yield row_of(f"a parent with {many:,} children from Python", f"one with {few:,}", ours_of_many, ours)


def compare_traces(funk: Path, is_quick: bool) -> Row:
    """Both clusters run throughout. The requests to one are sampled, so that it stores their traces."""
    with running_funk(funk, python("on_funk_traced.py")) as ours, running_funk(funk, python("on_funk.py")) as theirs:
        figures = warm_medians([(ours, TRACED), (theirs, "")], is_quick)
    return row_of("workflows of five steps from Python, each with a trace", "without OpenTelemetry's SDK", *figures)


def compare_builds(funk: Path, earlier: Path, is_quick: bool) -> Row:
    """Both clusters run throughout, so each has the other's idle load."""
    program = python("on_funk.py")
    with running_funk(funk, program) as ours, running_funk(earlier, program) as theirs:
        figures = warm_medians([(ours, "?job=marked"), (theirs, "?job=marked")], is_quick)
    return row_of(f"workflows of five steps with marks from Python, {IN_FLIGHT} at once", "the earlier program", *figures)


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


def metric(system: System, name: str) -> int:
    assert isinstance(system.group, Cluster)
    return sum(each.metric(name) for each in system.group.nodes)


async def fill_queue(system: System, jobs: int) -> None:
    """Starts jobs of one tenant. The first one keeps the tenant's only place, and this returns when all others are suspended."""
    counts = (min(JOBS_PER_ENTITY, jobs + 1 - first) for first in range(0, jobs + 1, JOBS_PER_ENTITY))
    before = metric(system, SUSPENSIONS)

    async def lane(port: int) -> None:
        async with client(port) as post:
            for count in counts:
                await post(f"/flows/flow-{next(KEYS)}/queue?count={count}")

    def suspended() -> int:
        return metric(system, SUSPENSIONS) - before

    await asyncio.gather(*map(lane, system.ports))
    while (reached := suspended()) < jobs:
        system.group.until(f"more than {reached} queued jobs", lambda: suspended() > reached)
        await asyncio.sleep(1)


def queued_steps(system: System) -> int:
    assert isinstance(system.group, Cluster)
    return sum(json.loads(line)["waiting"] for line in system.group.ask("state", "limits", "--json").splitlines())


async def probe(system: System) -> list[float]:
    """For each of several new tenants, the time from the request that starts a job until its limited step runs."""
    times = []
    async with client(system.ports[0]) as post:
        for _ in range(PROBES):
            begun = time.monotonic()
            await post(f"/flows/flow-{next(KEYS)}/probe")
            times.append(time.monotonic() - begun)
            await asyncio.sleep(SUSPENSION_TIME)
    return times


def idle_use(system: System, is_quick: bool) -> str:
    seconds = 1 if is_quick else IDLE_TIME
    # The last jobs may still be ending.
    time.sleep(1)
    records, used = metric(system, RECORDS), system.processor_seconds()
    time.sleep(seconds)
    share = (system.processor_seconds() - used) / seconds
    return f"{metric(system, RECORDS) - records} records written in {seconds} s, with {share:.0%} of a core"


def backlog(funk: Path, jobs: int, is_quick: bool) -> Iterator[Row]:
    """From Node, which fills the queue sooner than Python."""

    def row(state: str, times: list[float], note: str) -> Row:
        what = f"another key's first step beside {jobs:,} queued jobs that {state}"
        note = f"; median {statistics.median(times) * 1e3:.0f} ms, slowest of {PROBES} {max(times) * 1e3:.0f} ms; {note}"
        return Row(what, "an empty queue", statistics.median(times), statistics.median(alone), note)

    with running_funk(funk, node("on_funk.mjs")) as system:
        await_ready(system)
        alone, empty = asyncio.run(probe(system)), idle_use(system, is_quick)
        begun = time.monotonic()
        asyncio.run(fill_queue(system, jobs))
        print(f"{jobs:,} jobs were queued in {time.monotonic() - begun:.0f} s", file=sys.stderr)
        until(f"{jobs} queued steps", lambda: queued_steps(system) == jobs, COUNT_TIMEOUT, interval=1)
        expect("whether any write was counted", metric(system, RECORDS) > 0, True)
        full = idle_use(system, is_quick)
        yield row("wait", asyncio.run(probe(system)), f"the full queue: {full}; the empty one: {empty}")
        before = metric(system, RESULTS)
        for port in system.programs:
            system.ask(port, "POST", "/open")
        times = asyncio.run(probe(system))
        yield row("take their turns", times, f"{metric(system, RESULTS) - before - PROBES:,} of them ran meanwhile")


Options = argparse.Namespace
ROWS: dict[str, Callable[[Options], Iterable[Row]]] = {
    "dbos": lambda it: [compare(it.funk, "Python", python("on_funk.py"), "DBOS on PostgreSQL", running_dbos(), it.quick)],
    "restate": lambda it: [compare(it.funk, "Node", node("on_funk.mjs"), "Restate on three nodes", running_restate(), it.quick)],
    "marks-python": lambda it: [compare_marks(it.funk, "Python", python("on_funk.py"), it.quick)],
    "marks-node": lambda it: [compare_marks(it.funk, "Node", node("on_funk.mjs"), it.quick)],
    "wake-python": lambda it: [replay(it.funk, "Python", python("on_funk.py"), it.quick)],
    "wake-node": lambda it: [replay(it.funk, "Node", node("on_funk.mjs"), it.quick)],
    "traces": lambda it: [compare_traces(it.funk, it.quick)],
    "children": lambda it: compare_children(it.funk, it.quick),
    "limits": lambda it: compare_limits(it.funk, it.quick),
    "backlog": lambda it: backlog(it.funk, it.jobs or (200 if it.quick else QUEUED_JOBS), it.quick),
    "earlier": lambda it: [compare_builds(it.funk, it.earlier, it.quick)],
}


def program_at(text: str) -> Path:
    if not Path(text).is_file():
        raise argparse.ArgumentTypeError(f"{text} is not a file")
    return Path(text).resolve()


def pace(seconds: float) -> str:
    return f"{1 / seconds:.1f}/s" if seconds < 1 else f"{seconds:.1f} s"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("funk", type=program_at, help="the program to measure")
    parser.add_argument("rows", nargs="+", choices=list(ROWS), help="each takes one to three minutes")
    parser.add_argument("--quick", action="store_true", help="only check that everything runs")
    parser.add_argument("--json", action="store_true", help="print an object for each row")
    parser.add_argument("--jobs", type=int, metavar="N", help=f"for the row `backlog`: how many jobs are queued (default: {QUEUED_JOBS})")
    parser.add_argument("--earlier", type=program_at, metavar="FUNK", help="for the row `earlier`: the program to compare with")
    arguments = parser.parse_args()
    if "earlier" in arguments.rows and not arguments.earlier:
        parser.error("the row `earlier` needs --earlier")
    if arguments.jobs is not None and arguments.jobs < 1:
        parser.error("--jobs must be at least 1")
    # Restate comes last, because it leaves this process without a network.
    for name in sorted(arguments.rows, key=lambda name: name == "restate"):
        print(f"measuring {name}", file=sys.stderr)
        for row in ROWS[name](arguments):
            text = f"{row.what}: {pace(row.ours)}, {row.rival} {pace(row.theirs)}, {row.theirs / row.ours:.2f} times as fast{row.note}"
            print(json.dumps(asdict(row)) if arguments.json else text, flush=True)


if __name__ == "__main__":
    try:
        main()
    except Failed as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit("interrupted; nothing is left running")
