"""How checks run side by side, with commands that stand in for real ones."""

import os
import tempfile
import unittest
from pathlib import Path

from ..check import Check, Load, Tier
from ..execution import Result, Run, Verdict, capacities
from ..selection import Task

# Only a check that is never started makes another wait so long.
WAIT = "timeout 120 bash -c 'until [ -e \"$folder/{}\" ]; do sleep 0.01; done'"


def check(name: str, command: str, load: Load = Load.PROCESSOR, after: tuple[str, ...] = ()) -> Check:
    return Check(name, "", command, Tier.GATE, load, after)


class Execution(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        # "+NAME" for each start, and "-NAME" for each end.
        self.events: list[str] = []

    def complete(self, *checks: Check, fail_fast: bool = False) -> list[Result]:
        def record(check: Check, result: Result | None) -> None:
            self.events.append(("-" if result else "+") + check.name)

        run = Run([Task(each) for each in checks], self.folder, capacities(2), lambda _: os.environ | {"folder": str(self.folder)}, record)
        return run.complete(fail_fast)

    def verdicts(self, *checks: Check, fail_fast: bool = False) -> list[Verdict]:
        return [result.verdict for result in self.complete(*checks, fail_fast=fail_fast)]

    def test_independent_checks_run_at_the_same_time(self) -> None:
        one = check("one", f'touch "$folder/one"; {WAIT.format("other")}', Load.CLOCK)
        other = check("other", f'touch "$folder/other"; {WAIT.format("one")}')
        self.assertEqual(self.verdicts(one, other), [Verdict.PASSED] * 2)

    def test_checks_on_the_wall_clock_take_turns_on_two_cores(self) -> None:
        self.complete(check("one", "true", Load.CLOCK), check("other", "true", Load.CLOCK))
        self.assertEqual(self.events, ["+one", "-one", "+other", "-other"])

    def test_a_measurement_runs_alone(self) -> None:
        self.complete(check("idle", "true", Load.IDLE), check("one", "true"), check("again", "true", Load.IDLE))
        self.assertEqual(self.events, ["+idle", "-idle", "+one", "-one", "+again", "-again"])

    def test_a_failed_build_holds_back_only_its_own_checks(self) -> None:
        checks = check("build", "false", Load.CARGO), check("its", "true", after=("build",)), check("other", "true")
        self.assertEqual(self.verdicts(*checks), [Verdict.FAILED, Verdict.NOT_RUN, Verdict.PASSED])

    def test_any_line_and_any_part_of_a_pipe_fails_a_check(self) -> None:
        checks = check("line", "false\ntrue"), check("pipe", "false | cat"), check("variable", 'echo "$unknown"'), check("kill", "kill -9 $$")
        self.assertEqual(self.verdicts(*checks), [Verdict.FAILED] * 4)

    def test_the_first_failure_can_stop_the_others(self) -> None:
        slow = check("slow", f'touch "$folder/slow"; {WAIT.format("never")}')
        checks = slow, check("bad", f"{WAIT.format('slow')}; false"), check("later", "true", after=("slow",))
        self.assertEqual(self.verdicts(*checks, fail_fast=True), [Verdict.INTERRUPTED, Verdict.FAILED, Verdict.NOT_RUN])

    def test_the_log_has_the_output_and_the_result_has_the_processor_time_of_children(self) -> None:
        (result,) = self.complete(check("busy", "echo said >&2; python3 -c 'import time\nwhile time.process_time() < 0.2: pass'"))
        self.assertEqual((self.folder / "busy.log").read_text(), "said\n")
        self.assertGreater(result.processor_seconds, 0.15)
