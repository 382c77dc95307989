"""The table agrees with the repository."""

import fnmatch
import json
import os
import re
import unittest

from ...cargo_tests import ignored_tests
from ...commands import output
from ...project import ROOT, files
from ...table import TABLE
from ...tools import CONDA, DEBIAN
from .. import selection, workspace
from ..check import Tier

BY_NAME = {check.name: check for check in TABLE}
# A path in a Rust string that begins by leaving its folder.
OUTSIDE_PATH = re.compile(r'"(?:\{\})?/?(\.\./[\w./-]+)')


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
            self.assertTrue(check.tier is Tier.BUILD or check.paths or check.scans or check.uses or check.tests, check.name)

    def test_each_ignored_test_names_the_check_that_runs_it(self) -> None:
        tests = [test for package in workspace.packages() for test in ignored_tests(package)]
        attributes = sum(len(re.findall(r"(?m)^ *#\[ignore", (ROOT / file).read_text())) for file in files("*.rs"))
        self.assertEqual(len(tests), attributes)
        for reason, name in tests:
            if gate := re.search(r"\.ci/run ([\w-]+)$", reason):
                self.assertIn(f"--ignored-for {gate[1]} ", BY_NAME[gate[1]].command, name)
            elif reason != "a node of the test below":
                full = re.search(r"\.ci/full ([\w-]+)", reason)
                self.assertTrue(full and full[1] in BY_NAME, f'{name}: write #[ignore = "WHY: .ci/run CHECK"], or name one of .ci/full')

    def test_a_file_that_a_test_reads_outside_its_package_selects_that_test_program(self) -> None:
        found = 0
        gate = [check for check in TABLE if check.tier is Tier.GATE]
        for package in workspace.packages():
            for file in fnmatch.filter(files("*.rs"), f"{package.folder}/tests/*") if package.is_default else []:
                program = file.removeprefix(f"{package.folder}/tests/").split("/")[0]
                for relative in OUTSIDE_PATH.findall((ROOT / file).read_text()):
                    # `include_str` starts at the file, and a running test at its package.
                    candidates = [os.path.normpath(folder / relative) for folder in ((ROOT / file).parent, ROOT / package.folder)]
                    for path in (os.path.relpath(each, ROOT) for each in candidates if each.startswith(f"{ROOT}/") and os.path.exists(each)):
                        found += 1
                        tasks = selection.affected(gate, files(path))
                        runs_package = any(task.check.name == "tests" and package.name in (task.packages or task.check.tests) for task in tasks)
                        runs_program = any(f"--test {program} " in task.check.command for task in tasks)
                        self.assertTrue(runs_package or runs_program, f"{file} reads {path}: add that to a check with part_of")
        self.assertGreater(found, 10)

    def test_the_jobs_on_github_have_each_check_once(self) -> None:
        for tier in (Tier.GATE, Tier.FULL):
            jobs = json.loads(output(ROOT / tier.value, "--list", "--json"))
            names = [name for job in jobs for name in job["checks"].split()]
            self.assertCountEqual(names, [check.name for check in TABLE if check.tier is tier and not check.part_of])
            self.assertIn(f"{tier.value} --list --json", (ROOT / ".github/workflows/ci.yml").read_text())
