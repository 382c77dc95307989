"""The table agrees with the repository."""

import fnmatch
import json
import os
import re
import unittest
from pathlib import Path

from ...cargo_tests import Ignored, ignored_tests
from suites.commands import output
from suites.project import ROOT, files
from ...table import TABLE
from suites.tools import CONDA, DEBIAN
from .. import selection, workspace
from ..check import Check, Tier

BY_NAME = {check.name: check for check in TABLE}
HOW_TO_IGNORE = 'write #[ignore = "WHY: .ci/run drills"] or the same with simulations, or name a check of .ci/full that selects the test'


def selects_program(check: Check, file: str) -> bool:
    program = re.search(r"/tests/(\w+)", file)
    return f"--test {program[1]} " in check.command if program and "/src/" not in file else "--lib " in check.command


def is_run(test: Ignored) -> bool:
    named = re.search(r"(\.ci/(?:run|full)) ([\w-]+)", test.reason)
    check = BY_NAME.get(named[2]) if named else None
    if not named or not check or check.tier.value != named[1]:
        return False
    if check.tier is Tier.GATE:
        return test.reason.endswith(named[0]) and f"--ignored-for {check.name} " in check.command
    if check.command.startswith(".ci/tool mutants --test "):
        return check.command.endswith(f" {test.name}")
    path = "::".join([*Path(test.file).with_suffix("").parts, test.name]).replace("::mod::", "::")
    filters = [word for line in re.findall(r"--ignored (.*)", check.command) for word in line.split() if word[0] != "-" and not word.isdigit()]
    return selects_program(check, test.file) and any(word in path for word in filters)


def read_by(file: str, package: Path) -> set[str]:
    """The files outside its package that a test names by a path which begins with `..`.

    If that path is a folder, other strings of the test may continue it.
    """
    strings = [text.removeprefix("{}").lstrip("/").partition("{")[0] for text in re.findall(r'"([\w./{}-]+)"', (ROOT / file).read_text())]
    read: set[str] = set()
    # `include_str` starts at the file, and a running test at its package.
    for start in (Path(file).parent, package):
        for path in (os.path.normpath(start / text) for text in strings if text.startswith("..")):
            continued = [os.path.normpath(Path(path, text)) for text in strings if re.search(r"^\w.*[./]", text)]
            named = [each for each in continued if not each.startswith(".") and (ROOT / each).exists()] or [path]
            read.update(name for each in named if not each.startswith(".") and (ROOT / each).exists() for name in files(each))
    return {name for name in read if not Path(name).is_relative_to(package)}


class Table(unittest.TestCase):
    def test_names_are_unique_and_builds_come_before_their_checks(self) -> None:
        self.assertEqual(len(BY_NAME), len(TABLE))
        for position, check in enumerate(TABLE):
            builds = [each.name for each in TABLE[:position] if each.tier is Tier.BUILD]
            self.assertLessEqual(set(check.after), set(builds), check.name)

    def test_paths_packages_and_tools_exist(self) -> None:
        packages = {package.name for package in workspace.packages()}
        for check in TABLE:
            self.assertEqual([path for path in check.paths if not (ROOT / path).exists()], [], check.name)
            self.assertLessEqual({*check.uses, *check.tests}, packages, check.name)
            self.assertLessEqual({*check.tools, *check.optional_tools}, {*DEBIAN, *CONDA, "postgresql"}, check.name)
            self.assertIn(check.part_of, {None, *BY_NAME}, check.name)

    def test_each_check_depends_on_something(self) -> None:
        for check in TABLE:
            self.assertTrue(check.tier is Tier.BUILD or check.paths or check.scans or check.uses or check.tests, f"say what {check.name} depends on")

    def test_each_ignored_test_names_a_check_that_runs_it(self) -> None:
        tests = [test for package in workspace.packages() for test in ignored_tests(package)]
        for file in files("*.rs"):
            marks = re.findall(r"(?m)^ *#\[(?:cfg_attr\(.*\b)?ignore\b", (ROOT / file).read_text())
            self.assertEqual(len(marks), sum(test.file == file for test in tests), f"{file}: {HOW_TO_IGNORE}")
        for test in tests:
            # That test is a process which another test starts.
            self.assertTrue(is_run(test) or test.reason == "a node of the test below", f"{test.file}: no check runs {test.name}; {HOW_TO_IGNORE}")

    def test_a_file_that_a_test_reads_outside_its_package_selects_that_test_program(self) -> None:
        found = 0
        gate = [check for check in TABLE if check.tier is Tier.GATE]
        for package in workspace.packages():
            for file in fnmatch.filter(files("*.rs"), f"{package.folder}/tests/*") if package.is_default else []:
                for path in read_by(file, package.folder):
                    found += 1
                    tasks = selection.affected(gate, [path])
                    runs_package = any(task.check.name == "tests" and package.name in (task.packages or task.check.tests) for task in tasks)
                    runs_program = any(selects_program(task.check, file) for task in tasks)
                    self.assertTrue(runs_package or runs_program, f"{file} reads {path}: add that path to a check with part_of")
        self.assertGreater(found, 10)

    def test_the_jobs_on_github_have_each_check_once(self) -> None:
        for tier in (Tier.GATE, Tier.FULL):
            jobs = json.loads(output(ROOT / tier.value, "--list", "--json"))
            names = [name for job in jobs for name in job["checks"].split()]
            self.assertCountEqual(names, [check.name for check in TABLE if check.tier is tier and not check.part_of])
            self.assertIn(f"{tier.value} --list --json", (ROOT / ".github/workflows/ci.yml").read_text())
