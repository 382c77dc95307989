"""Runs generated jobs through the interpreter of one language, and checks their histories against the model.

PROGRAM is `funk` for the SDKs, and the example `generated_jobs` for Rust. The pinned scenarios run first. A scenario that fails is shrunk, and
printed as a line for testing/suites/jobs/pinned.jsonl. FUNK_FIRST_SEED chooses the first seed (default: 0).
"""

import argparse
import json
import os
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from ..arguments import absolute, parser_of, require_program
from ..commands import Failed, expect
from ..processes import TIMEOUT
from ..project import LAST_RELEASE
from ..seeds import seed_random
from .driver import Play, Rules, play_all
from .generator import generate
from .history import Violation
from .pinned import PINNED, read_pinned
from .proxies import Faults, Proxies, software, started
from .scenario import Json, Released
from .shrinker import shrink
from .simulator import Simulator

# So many scenarios share one cluster and its faults.
BATCH, SIMULATED_BATCH = 100, 25
# In seconds. While shrinking, a job that is merely slow costs no more than a worse example.
SHRINKING_PATIENCE = 10
# In simulated seconds: beyond the delay of a job that has crashed six times.
SIMULATED_PATIENCE = 200


class Runner:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        patience = options.patience or (SIMULATED_PATIENCE if options.language == "rust" else 2 * TIMEOUT)
        repeats_calls = options.released_sdk and options.language == "python"
        self.rules = Rules(patience, Released(bool(options.upgrade_from), bool(options.upgrade_from or options.released_sdk), repeats_calls))
        if options.language != "rust":
            self.second = software(options.program, options.language, LAST_RELEASE if options.released_sdk else None)
            self.first = software(options.upgrade_from, options.language, LAST_RELEASE) if options.upgrade_from else self.second

    def batches(self, pinned: dict[str, Json], seeds: range) -> Iterator[tuple[int, dict[str, Json]]]:
        """The scenarios of each cluster, with its seed."""
        is_simulated = self.options.language == "rust"
        # A simulated batch must repeat when its seed is the first, so the pinned scenarios cannot be part of it.
        if pinned and (is_simulated or not seeds):
            yield seeds.start, pinned
            pinned = {}
        size = SIMULATED_BATCH if is_simulated else BATCH
        for first in seeds[::size]:
            yield first, pinned | {f"seed {seed}": generate(seed, self.rules.released) for seed in range(first, min(first + size, seeds.stop))}
            pinned = {}

    def run(self, scenarios: list[Json], seed: int, rules: Rules) -> list[Play]:
        options = self.options
        if options.language == "rust":
            with Simulator(options.program, seed, options.moves) as simulator:
                plays = play_all(simulator, scenarios, rules)
                if not any(play.violation for play in plays):
                    simulator.finish()
                return plays
        faults = Faults.ROLLING_RESTART if options.upgrade_from else Faults.CHAOS if options.chaos else Faults.OUTAGE
        with started(self.first) as cluster:
            return play_all(Proxies(cluster, self.second, faults), scenarios, rules)

    def check(self, named: dict[str, Json], seed: int) -> Counter[str]:
        """Runs one batch, and returns how many events of each type it had."""
        plays = dict(zip(named, self.run(list(named.values()), seed, self.rules), strict=True))
        failed = {name: play for name, play in plays.items() if play.violation}
        if not failed:
            limited = sum(event["type"] == "try" and event["name"] in play.limited_steps for play in plays.values() for event in play.events)
            return Counter(event["type"] for play in plays.values() for event in play.events) + Counter(limited=limited)
        for name, play in failed.items():
            print(f"{name}: {play.violation}", flush=True)
        if self.options.no_shrinking:
            examples = list(failed.values())
        else:
            rules = replace(self.rules, patience=min(self.rules.patience, SHRINKING_PATIENCE))
            examples = [shrink(min(failed.values(), key=lambda play: len(play.events)), lambda scenarios: self.run(scenarios, seed, rules))]
        for example in examples:
            print(f"\n{example.report()}\n{json.dumps(example.scenario)}")
        raise Failed(f"{len(failed)} of {len(plays)} scenarios break a rule")


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("language", choices=["rust", "python", "typescript"])
    parser.add_argument("program", type=absolute, metavar="PROGRAM")
    parser.add_argument("--count", type=int, default=10, help="the number of generated scenarios (default: 10)")
    parser.add_argument("--pinned", type=absolute, default=PINNED, metavar="FILE", help="another file of pinned scenarios")
    parser.add_argument("--only", nargs="+", default=[], metavar="NAME", help="runs only these pinned scenarios")
    parser.add_argument("--no-shrinking", action="store_true", help="prints all failures as they are, and goes on with the next batch")
    parser.add_argument("--patience", type=float, metavar="SECONDS", help="how long a job that is not at rest may do nothing")
    parser.add_argument("--moves", action="store_true", help="for Rust: has only planned moves, which must repeat no try")
    parser.add_argument("--chaos", action="store_true", help="for an SDK: kills single nodes and deploys by a rolling restart, in place of one outage")
    parser.add_argument("--spans", action="store_true", help="turns tracing on, and checks the spans of tries")
    parser.add_argument("--released-sdk", action="store_true", help="uses the SDK of the last release throughout")
    parser.add_argument("--upgrade-from", type=absolute, metavar="FUNK", help="begins with this program and the released SDK, and upgrades both")
    options = parser.parse_args()
    require_program(parser, options.program)
    if options.language == "rust" and (options.chaos or options.released_sdk or options.upgrade_from):
        parser.error("--chaos, --released-sdk and --upgrade-from are for the SDKs")
    if options.spans:
        os.environ["SPANS"] = "true"
    first, runner = seed_random(default=0), Runner(options)
    # A pinned scenario may show a bug that the last release has.
    pinned = {} if options.released_sdk or options.upgrade_from else read_pinned(options.pinned, options.only)
    count = 0 if options.only else options.count
    expect(pinned or count, "there is no scenario to run")
    events, failures = Counter[str](), list[str]()
    for seed, scenarios in runner.batches(pinned, range(first, first + count)):
        try:
            events += runner.check(scenarios, seed)
        except (Violation, Failed) as failure:
            failures.append(f"{failure}, in the batch from FUNK_FIRST_SEED={seed}")
            if not options.no_shrinking:
                break
    expect(not failures, "\n".join(failures))
    tries = f"{events['try']} tries ({events['limited']} under limits)" + f", {events['span']} spans" * options.spans
    print(f"{len(pinned) + count} scenarios hold, with {events['start']} attempts, {tries} and {events['order']} orders")


main()
