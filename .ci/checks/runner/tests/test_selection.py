"""Which checks of the gate `--since` runs for a change."""

import tempfile
import unittest
from dataclasses import replace
from pathlib import Path

from suites.commands import Failed, output
from suites.project import files
from ...table import TABLE
from .. import selection
from ..check import Tier
from ..selection import Task

GATE = [check for check in TABLE if check.tier is Tier.GATE]
EVERYTHING = "everything"

RUST = "links format runner clippy tests drills simulations"
SEEDS = "pinned-seeds fixed-seeds entity-seeds"
PYTHON = "python-tests python-workflows python-quickstart python-model"
TYPESCRIPT = "typescript-tests typescript-workflows typescript-quickstart typescript-model"
PROGRAM = f"{RUST} {PYTHON} {TYPESCRIPT} behaviours site"
APP = f"{PROGRAM} rust-workflows rust-model tutorial-seeds"

# A changed file of each top-level folder, and the checks that run.
EXPECTED = {
    ".cargo/config.toml": EVERYTHING,
    ".ci/checks/table.py": EVERYTHING,
    "testing/suites/cluster.py": EVERYTHING,
    "testing/suites/load/rows.py": "links runner python-lints",
    "testing/suites/jobs/steps.py": "links runner python-lints python-model typescript-model rust-model behaviours",
    ".ci/mutants.txt": "links runner mutant-table model-page",
    ".github/workflows/ci.yml": "links runner",
    "Cargo.lock": EVERYTHING,
    "README.md": "links site quoted-files",
    "a-new-folder/script.py": EVERYTHING,
    "benches/src/main.rs": "links format runner",
    "cli/Cargo.toml": EVERYTHING,
    "cli/src/main.rs": PROGRAM,
    "cli/tests/program/main.rs": RUST,
    "cluster/src/lib.rs": APP,
    "cluster/examples/workflows.rs": f"{RUST} rust-workflows tutorial-seeds",
    "cluster/examples/generated_jobs/main.rs": f"{RUST} rust-model tutorial-seeds",
    "config/src/lib.rs": APP,
    "config/rustfmt.toml": "links format clippy tests drills simulations " + APP.removeprefix(RUST),
    "core/src/lib.rs": f"{APP} {SEEDS} models",
    "deploy/funk.service": "links quoted-files",
    "docs/building/steps.md": "links site",
    "docs/internals/state-protocol.md": "links site protocol-headers",
    "docs/operating/repairs.md": "links site quoted-files",
    "docs/learning/python.md": "links site python-quickstart",
    "examples/python/counters.py": "links python-lints python-types proxied-examples",
    "examples/typescript/shop.ts": "links javascript-lints",
    "fuzz/src/lib.rs": RUST,
    "history/src/lib.rs": f"{APP} {SEEDS} models",
    "http/src/lib.rs": f"{APP} {SEEDS}",
    "proxy/src/lib.rs": f"{PROGRAM} layers",
    "sdk/python/src/funk_cluster/__init__.py": f"links site python-lints python-types protocol-headers behaviours {PYTHON}",
    "sdk/typescript/src/index.ts": f"links site javascript-lints typescript-types protocol-headers behaviours {TYPESCRIPT}",
    "sim-tests/src/lib.rs": f"{RUST} {SEEDS}",
    "state/src/lib.rs": f"{APP} {SEEDS} layers",
    "testing/harness/src/lib.rs": f"{RUST} tutorial-seeds",
    "testing/model/src/lib.rs": f"{RUST} models",
    "transport-quic/src/lib.rs": f"{APP} {SEEDS} models",
    "transport-sim/src/lib.rs": f"{APP} {SEEDS} models",
}


def tasks_for(*changed: str) -> list[Task]:
    return selection.without_repeats(selection.affected(GATE, changed))


def tested_packages(file: str) -> set[str]:
    task = next(task for task in tasks_for(file) if task.check.name == "tests")
    return set(task.packages or task.check.tests)


class Selection(unittest.TestCase):
    def test_a_change_in_each_folder_selects_its_checks(self) -> None:
        self.assertLessEqual({file.split("/")[0] for file in files() if "/" in file}, {file.split("/")[0] for file in EXPECTED})
        for file, expected in EXPECTED.items():
            with self.subTest(file):
                names = [EVERYTHING] if selection.unclaimed(TABLE, [file]) else [task.check.name for task in tasks_for(file)]
                self.assertCountEqual(names, expected.split())

    def test_cargo_decides_which_packages_are_tested(self) -> None:
        self.assertEqual(tested_packages("proxy/src/lib.rs"), {"funk-proxy", "funk-cli", "funk-fuzz"})
        self.assertEqual(tested_packages("state/tests/state/main.rs"), {"funk-state"})
        self.assertNotIn("funk-core-tests", tested_packages("state/src/lib.rs"))
        # This package compiles the unit tests of the core and of QUIC.
        for file in ("core/src/lib.rs", "transport-quic/src/lib.rs"):
            self.assertIn("funk-core-tests", tested_packages(file))

    def test_a_module_selects_the_checks_that_import_it(self) -> None:
        names = {task.check.name for task in selection.affected(TABLE, ["testing/suites/site/blocks.py"])}
        self.assertLessEqual({"sdks", "packages", "newest"}, names)
        self.assertNotIn("load", names)

    def test_an_unknown_build_is_rejected(self) -> None:
        with self.assertRaisesRegex(Failed, "no such build"):
            selection.with_builds(TABLE, [Task(replace(GATE[0], after=("biuld",)))])

    def test_no_change_selects_nothing(self) -> None:
        self.assertEqual(tasks_for(), [])

    def test_a_check_gets_its_builds_and_no_others(self) -> None:
        tasks = selection.with_builds(TABLE, tasks_for("docs/learning/python.md"))
        self.assertEqual([task.check.name for task in tasks if task.check.tier is Tier.BUILD], ["program", "rustdoc"])

    def test_changes_include_uncommitted_new_deleted_and_moved_files(self) -> None:
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)

            def git(*arguments: str) -> None:
                output("git", "-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false", *arguments, cwd=folder)

            for file in ("committed", "edited", "deleted", "moved", "unchanged"):
                (folder / file).write_text(file)
            (folder / ".gitignore").write_text("ignored")
            git("init", "--quiet")
            git("add", "--all")
            git("commit", "--message=first")
            git("switch", "--quiet", "--create", "base")
            (folder / "unchanged").write_text("only on the base")
            git("commit", "--all", "--message=elsewhere")
            git("switch", "--quiet", "-")
            (folder / "committed").write_text("again")
            git("mv", "moved", "arrived")
            git("commit", "--all", "--message=second")
            (folder / "deleted").unlink()
            for file in ("edited", "néw file", "ignored"):
                (folder / file).write_text("again")
            for commit in ("HEAD~", "base"):
                self.assertEqual(selection.changed_files(commit, folder), ["arrived", "committed", "deleted", "edited", "moved", "néw file"])
            with self.assertRaisesRegex(Failed, "not a commit"):
                selection.changed_files("nowhere", folder)
