"""Checks the commands of the table with shellcheck."""

import tempfile
from pathlib import Path

from suites.commands import run
from ..table import TABLE
from .command_line import variables
from .selection import Task


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        for check in TABLE:
            exports = "".join(f"export {name}=\n" for name in variables(Task(check), seed=0))
            Path(folder, check.name).write_text(f"{exports}{check.command}\n")
        # SC2086 asks for quotes around `$packages`, which holds several arguments.
        run("shellcheck", "--shell=bash", "--exclude=SC2086", *(check.name for check in TABLE), cwd=Path(folder))


if __name__ == "__main__":
    main()
