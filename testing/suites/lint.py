"""Lints the repository's scripts, including new files that git does not ignore. Without a PART it runs all:

  install      only installs the tools
  python       ruff and mypy
  javascript   ESLint for JavaScript and TypeScript, and tsc for the TypeScript SDK
"""

import shutil
from collections import defaultdict
from pathlib import Path

from .arguments import add_parts, parser_of
from .commands import Argument, attempt, expect, output
from .project import SUITES, ROOT, TARGET, files
from .tools import node_packages, python_packages

SETTINGS = SUITES / "linters"
TOOLS = TARGET / "linters"
NODE = TOOLS / "node"
# TypeScript also looks for imported packages there.
TYPE_ROOTS = NODE / "node_modules/@types", NODE / "node_modules"
# `sdks.python` checks the types of these against their real dependencies.
TYPED_ELSEWHERE = ("sdk/python/", "examples/python/", "testing/suites/behaviours/programs/", "testing/suites/traces/programs/")


def python_tools() -> Path:
    return python_packages(SETTINGS, TOOLS / "python")


def node_tools() -> Path:
    """The folder with ESLint, tsc and TypeDoc."""
    return node_packages(SETTINGS, NODE)


def install() -> None:
    python_tools()
    node_tools()


def run_linter(program: Path, *arguments: Argument) -> None:
    """Unlike `run`, this does not repeat the long list of files in the message of a failure."""
    status, findings = attempt(program, *arguments, cwd=ROOT)
    print(findings, end="")
    expect(status == 0, f"{program.name} exited with status {status}")


def lint_python() -> None:
    programs = python_tools()
    scripts = output("git", "grep", "--untracked", "-I", "--files-with-matches", "^#!/usr/bin/env python", cwd=ROOT).splitlines()
    names = sorted({*files("*.py"), *scripts})
    run_linter(programs / "ruff", "check", "--quiet", "--no-cache", *names)
    # Files in different folders may have the same name, so mypy gets one folder at a time. The suites and .ci/ are checked together.
    folders: dict[Path, list[str]] = defaultdict(list)
    for name in names:
        if not name.startswith(TYPED_ELSEWHERE):
            folders[Path(".ci") if name.startswith((".ci/", "testing/suites/")) else Path(name).parent].append(name)
    for group in folders.values():
        run_linter(programs / "mypy", "--config-file", SETTINGS / "mypy.ini", "--cache-dir", TOOLS / "mypy", *group)


def lint_javascript() -> None:
    programs = node_tools()
    # Node looks for packages beside the script.
    settings = shutil.copyfile(SETTINGS / "eslint.config.mjs", NODE / "eslint.config.mjs")
    run_linter(programs / "eslint", "--config", settings, "--max-warnings", "0", *files("*.js", "*.mjs", "*.cjs", "*.ts", "*.cts"))
    run_linter(programs / "tsc", "--project", "sdk/typescript", "--noEmit", "--typeRoots", ",".join(map(str, TYPE_ROOTS)))


PARTS = {"install": install, "python": lint_python, "javascript": lint_javascript}


def main() -> None:
    parser = parser_of(__doc__)
    add_parts(parser, PARTS)
    for part in parser.parse_args().parts:
        PARTS[part]()


if __name__ == "__main__":
    main()
