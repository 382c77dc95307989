"""Chooses the checks that changed files can affect."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from suites.commands import expect, output, succeeds
from . import modules, workspace
from .check import Check


@dataclass(frozen=True)
class Task:
    """A check that is to run."""

    check: Check
    # Those of the check's `tests` that are to run. None stands for all.
    packages: tuple[str, ...] | None = None


def changed_files(commit: str, repository: Path) -> list[str]:
    """The files in which the working tree differs from the commit, new and deleted ones included.

    If the commit is on a branch that has moved on, this compares with the last commit that both share.
    """
    expect(
        succeeds("git", "rev-parse", "--verify", "--end-of-options", f"{commit}^{{commit}}", cwd=repository),
        f"{commit!r} is not a commit of this clone: name one such as HEAD or origin/main, or fetch it first",
    )
    # A shallow clone may lack the shared commit.
    if succeeds("git", "merge-base", commit, "HEAD", cwd=repository):
        commit = output("git", "merge-base", commit, "HEAD", cwd=repository)
    # Without --no-renames git would leave out the old path of a file that was moved.
    changed = output("git", "diff", "-z", "--name-only", "--no-renames", commit, "--", cwd=repository)
    new = output("git", "ls-files", "-z", "--others", "--exclude-standard", cwd=repository)
    return sorted({*changed.split("\0"), *new.split("\0")} - {""})


def claims(check: Check, file: str) -> bool:
    return any(Path(file).is_relative_to(path) for path in check.paths)


def reads(check: Check, file: str) -> bool:
    return claims(check, file) or any(fnmatchcase(file, pattern) for pattern in check.scans) or file in modules.loaded_by(check.command)


def unclaimed(table: Sequence[Check], files: Iterable[str]) -> list[str]:
    """The files that belong to no package, and that no check of either tier claims."""
    return [file for file in files if not workspace.owner(file) and not any(claims(check, file) for check in table)]


def affected(checks: Iterable[Check], files: Collection[str]) -> list[Task]:
    """The checks that depend on these files."""
    packages = workspace.affected_by(files)
    tasks = []
    for check in checks:
        if any(reads(check, file) for file in files) or packages.libraries.intersection(check.uses):
            tasks.append(Task(check))
        elif tests := tuple(name for name in check.tests if name in packages.tests):
            tasks.append(Task(check, None if tests == check.tests else tests))
    return tasks


def without_repeats(tasks: Sequence[Task]) -> list[Task]:
    whole = {task.check.name for task in tasks if task.packages is None}
    return [task for task in tasks if task.check.part_of not in whole]


def with_builds(table: Sequence[Check], tasks: Iterable[Task]) -> list[Task]:
    """Adds the builds that the tasks need. Returns all in the order of the table."""
    chosen = {task.check.name: task for task in tasks}
    # A build comes before the checks that need it, so one pass backwards finds the builds that builds need.
    for check in reversed(table):
        if any(check.name in task.check.after for task in chosen.values()):
            chosen.setdefault(check.name, Task(check))
    for task in chosen.values():
        for name in task.check.after:
            expect(name in chosen, f"the check {task.check.name} comes after {name!r}, but the table has no such build before it")
    return [chosen[check.name] for check in table if check.name in chosen]
