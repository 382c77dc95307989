"""The commands `.ci/run` and `.ci/full`."""

import argparse
import json
import os
import random
import signal
import sys
import textwrap
from collections.abc import Sequence

from ..cargo_tests import skipped_requirements
from suites.commands import expect
from suites.project import ROOT, TARGET
from ..table import FULL_VARIABLES, TABLE
from suites.tools import locked
from . import report, selection, workspace
from .check import Check, Load, Tier
from .execution import Result, Run, Verdict, capacities
from .selection import Task

DESCRIPTIONS = {
    Tier.GATE: "The gate: what must hold before a change goes in. All its seeds are fixed.",
    Tier.FULL: "The checks that are too slow for the gate, or whose result depends on more than the code. They draw new seeds.",
}
WAIVER = {"FUNK_WAIVE": "with CI=true, a test fails if the machine lacks what it needs, unless this names it: netns,ipv6"}


def variables(task: Task, seed: int | None) -> dict[str, str]:
    """The variables that the commands of the table can use."""
    packages = task.packages or task.check.tests
    return {
        "funk": f"{TARGET}/debug/funk",
        "sim": f"{TARGET}/debug/sim",
        "examples": f"{TARGET}/debug/examples",
        "fast_sim": f"{TARGET}/sim/sim",
        # Links, which the builds of these names make.
        "optimised": f"{TARGET}/checks/optimised/funk",
        "released": f"{TARGET}/checks/released/funk",
        "cores": str(os.cpu_count() or 1),
        # Cargo's flags that select the affected packages. A plain `cargo test` needs none.
        "packages": "" if packages == workspace.default_packages() else " ".join(f"--package={name}" for name in packages),
        **({} if seed is None else {"seed": str(seed)}),
    }


def needs(check: Check) -> list[str]:
    machine = {"root": check.needs_root, "an idle machine": check.load is Load.IDLE, f"Node {check.node_version}": check.node_version != 20}
    return [*check.tools, *check.optional_tools, *(name for name, is_needed in machine.items() if is_needed)]


def paragraph(name: str, text: str) -> str:
    return textwrap.fill(text, 130, initial_indent=f"  {name:<24}", subsequent_indent=" " * 26, break_on_hyphens=False)


def described(check: Check) -> str:
    inputs = list(dict.fromkeys([*check.paths, *check.scans, *check.uses]))
    if check.tests:
        inputs.append("the packages of cargo test" if check.tests == workspace.default_packages() else ", ".join(check.tests))
    lines = [paragraph(check.name, check.summary), paragraph("", f"depends on: {', '.join(inputs)}")]
    return "\n".join(lines + ([paragraph("", f"needs: {', '.join(needs(check))}")] if needs(check) else []))


def parse(tier: Tier, checks: Sequence[Check]) -> argparse.Namespace:
    environment = WAIVER | (FULL_VARIABLES if tier is Tier.FULL else {})
    epilog = ["checks:", *(paragraph(check.name, check.summary + (f" (part of {check.part_of})" if check.part_of else "")) for check in checks)]
    epilog += ["", "environment:", *(paragraph(*variable) for variable in environment.items())]
    parser = argparse.ArgumentParser(
        prog=tier.value, description=DESCRIPTIONS[tier], epilog="\n".join(epilog), formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="CHECK", help="run only these, with the builds that they need (default: all)")
    parser.add_argument("--since", metavar="COMMIT", help="run only what the changes since then can affect, uncommitted ones included")
    parser.add_argument("--list", action="store_true", help="list the checks that would run, with what they depend on and need")
    parser.add_argument("--fail-fast", action="store_true", help="stop at the first failure")
    parser.add_argument("--verbose", action="store_true", help="also print the output of checks that pass")
    parser.add_argument("--json", action="store_true", help="print the results as JSON; with --list, the jobs for GitHub Actions")
    arguments = parser.parse_intermixed_args()
    for name in arguments.names:
        if name not in {check.name for check in checks}:
            other = next((check.tier for check in TABLE if check.name == name and check.tier is not Tier.BUILD), None)
            parser.error(f"{name} belongs to {other.value}" if other else f"there is no check {name!r}: {tier.value} --help lists them")
    return arguments


def choose(checks: Sequence[Check], since: str | None) -> list[Task]:
    everything = [Task(check) for check in checks]
    if since is None:
        return everything
    files = selection.changed_files(since, ROOT)
    if unclaimed := selection.unclaimed(TABLE, files):
        others = f" or {len(unclaimed) - 1} more" if len(unclaimed) > 1 else ""
        report.say(f"No check claims the changed file {unclaimed[0]}{others}, so all checks run.")
        return everything
    report.say(f"Files changed since {since}: {len(files)}.")
    return selection.affected(checks, files)


def github_jobs(tasks: Sequence[Task]) -> str:
    jobs: dict[str, list[Check]] = {}
    for task in tasks:
        jobs.setdefault(task.check.job or task.check.name, []).append(task.check)
    return json.dumps(
        [
            {"name": name, "checks": " ".join(check.name for check in checks), "node": max(check.node_version for check in checks)}
            for name, checks in jobs.items()
        ]
    )


def first_seed() -> int:
    given = os.environ.get("FUNK_FIRST_SEED") or str(random.randrange(1 << 30))
    expect(given.isascii() and given.isdigit(), f"FUNK_FIRST_SEED is {given!r}: set it to a whole number, or unset it")
    return int(given)


def inherited(tier: Tier, check: Check) -> dict[str, str]:
    """This process's variables, without those that choose seeds, rates and settings of nodes."""
    kept = {"FUNK_WAIVE", *(name for name in FULL_VARIABLES if tier is Tier.FULL and f"${{{name}" in check.command)}
    return {name: value for name, value in os.environ.items() if name in kept or not name.startswith(("FUNK_", "PROPTEST_"))}


def execute(tier: Tier, tasks: Sequence[Task], skipped: Sequence[str], arguments: argparse.Namespace) -> bool:
    """Runs the tasks and prints the results. Returns whether all have passed."""
    seed = first_seed() if tier is Tier.FULL else None
    if seed is not None:
        report.say(f"FUNK_FIRST_SEED={seed} repeats the seeds of this run.")
    logs = TARGET / "checks" / tier.name.lower()
    report.say(f"The output of each check goes to {logs}.")

    def on_progress(check: Check, result: Result | None) -> None:
        report.progress(run.elapsed(), check, result, run.log(check), arguments.verbose)

    run = Run(tasks, logs, capacities(os.cpu_count() or 1), lambda task: inherited(tier, task.check) | variables(task, seed), on_progress)
    # Two runs would share their logs, and the folders of their checks.
    with locked("runner", notice="Waiting for another run of checks in this target folder."):
        results = run.complete(arguments.fail_fast)
    passed = [result.check for result in results if result.verdict is Verdict.PASSED]
    rest = [result.check for result in results if result.verdict is not Verdict.PASSED]
    lacking = sorted({name for check in passed for name in skipped_requirements(run.log(check).read_text(errors="replace"))})
    if arguments.json:
        print(report.as_json(results, run.elapsed(), skipped=skipped, lacking=lacking, first_seed=seed))
        return not rest
    print(f"\n{report.times(results, run.elapsed())}\n")
    if skipped:
        print(f"Skipped, because no change affects them: {' '.join(skipped)}")
    if lacking:
        print(f"Some tests did not run, because this machine lacks: {', '.join(lacking)}")
    if rest:
        names = " ".join(check.name for check in rest if check.tier is tier)
        print(f"Repeat with: {'' if seed is None else f'FUNK_FIRST_SEED={seed} '}{tier.value} {names}")
    failed = sum(result.verdict is Verdict.FAILED for result in results)
    print(f"{'FAILED' if rest else 'ok'}: {len(passed)} passed, {failed} failed, {len(skipped) + len(rest) - failed} skipped")
    return not rest


def main(tier: Tier) -> None:
    checks = [check for check in TABLE if check.tier is tier]
    arguments = parse(tier, checks)
    checks = [check for check in checks if not arguments.names or check.name in arguments.names]
    tasks = choose(checks, arguments.since)
    skipped = [check.name for check in checks if all(task.check is not check for task in tasks)]
    tasks = selection.without_repeats(tasks)
    if arguments.list and arguments.json:
        print(github_jobs(tasks))
    elif arguments.list:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        print(*(described(task.check) for task in tasks), sep="\n")
        if skipped:
            print(f"Skipped, because no change affects them: {' '.join(skipped)}")
    else:
        sys.exit(0 if execute(tier, selection.with_builds(TABLE, tasks), skipped, arguments) else 1)
