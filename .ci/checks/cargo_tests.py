"""Runs `cargo test`, and fails unless tests have really run. Other arguments go to cargo."""

import argparse
import os
import re
import subprocess
import sys
from collections.abc import Sequence
from typing import NamedTuple

from suites.commands import expect
from suites.project import ROOT, files
from .runner import workspace

# An ignored test, with its reason and its name.
IGNORED = re.compile(r'^ *#\[ignore(?: = "(.*)")?\]\n(?: *#\[.*\n)* *(?:async )?fn (\w+)', re.MULTILINE)


def skipped_requirements(output: str) -> set[str]:
    """What the tests have lacked, by the lines of testing/harness/src/skip.rs. It also finds a test that only prints the word."""
    return {name or "unnamed" for name in re.findall(r"SKIPPED(?: \(([a-z0-9-]+)\))?", output)}


def count_passed(output: str) -> int:
    return sum(map(int, re.findall(r"^test result: ok\. (\d+) passed", output, re.MULTILINE)))


class Ignored(NamedTuple):
    file: str
    reason: str
    name: str


def ignored_tests(package: workspace.Package) -> list[Ignored]:
    """The ignored tests that the package compiles."""
    sources = [file for file in files("*.rs") if file.startswith(tuple(f"{folder}/" for folder in package.tested_folders))]
    return [Ignored(file, *found) for file in sources for found in IGNORED.findall((ROOT / file).read_text(encoding="utf-8"))]


def tests_of_check(check: str, packages: Sequence[str]) -> tuple[list[str], list[str]]:
    """The names of the ignored tests whose reason says that this check of the gate runs them, and the names of the other ignored tests."""
    tests = [test for package in workspace.packages() if package.name in packages for test in ignored_tests(package)]
    names = [test.name for test in tests if test.reason.endswith(f".ci/run {check}")]
    return names, [test.name for test in tests if test.name not in names]


def cargo_test(arguments: Sequence[str]) -> str:
    """Returns the output, which it also prints as it arrives."""
    lines = []
    command = ["cargo", "test", "--locked", "--no-fail-fast", *arguments]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace") as cargo:
        assert cargo.stdout
        for line in cargo.stdout:
            print(line, end="", flush=True)
            lines.append(line)
    output = "".join(lines)
    if cargo.returncode != 0:
        # The runner shows only the end of the output, and cargo has gone on to other test programs.
        reports = re.findall(r"^failures:\n\n---- .*?^test result: FAILED.*?$", output, re.MULTILINE | re.DOTALL)
        print("", *reports, *re.findall(r"^test .* FAILED$", output, re.MULTILINE), sep="\n")
    expect(cargo.returncode == 0, f"`cargo test` exited with status {cargo.returncode}")
    return output


def main() -> None:
    parser = argparse.ArgumentParser(prog=".ci/tool cargo_tests", description=__doc__, allow_abbrev=False)
    parser.add_argument("--count", type=int, help="exactly so many tests must pass (default: at least one)")
    parser.add_argument("--ignored-for", metavar="CHECK", help='run only the tests with #[ignore = "...: .ci/run CHECK"]')
    separator = [*sys.argv, "--"].index("--")
    options, for_cargo = parser.parse_known_args(sys.argv[1:separator])
    for_tests = sys.argv[separator + 1 :]
    if options.ignored_for:
        packages = [each.removeprefix("--package=") for each in for_cargo if each.startswith("--package=")]
        names, others = tests_of_check(options.ignored_for, packages or workspace.default_packages())
        if packages and not names:
            print(f"no test of {', '.join(packages)} belongs to this check")
            return
        expect(names, f"no test is ignored for the check {options.ignored_for}")
        options.count = len(names)
        for_cargo.append("--tests")
        # A filter also matches each longer name that contains it.
        for_tests += ["--ignored", *names, *(f"--skip={other}" for other in others if any(name in other for name in names))]
    output = cargo_test([*for_cargo, "--", *for_tests])

    passed = count_passed(output)
    if options.count is None:
        expect(passed > 0, "no test has run: correct the filter in .ci/checks/table.py")
    else:
        advice = "the name of one ignored test may be part of another's" if options.ignored_for else "correct .ci/checks/table.py"
        expect(passed == options.count, f"{passed} tests have run instead of {options.count}: {advice}")
    if os.environ.get("CI") == "true":
        lacking = skipped_requirements(output) - set(os.environ.get("FUNK_WAIVE", "").split(","))
        expect(not lacking, f"tests were skipped ({', '.join(sorted(lacking))}): provide what they need, or name it in FUNK_WAIVE")
    print(f"{passed} tests have passed")


if __name__ == "__main__":
    main()
