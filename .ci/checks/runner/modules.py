"""The files of Python that a check's command loads."""

import ast
import functools
import re
from collections.abc import Iterator
from pathlib import Path

from suites.project import PACKAGES, ROOT


def _source(module: Path, entry: str) -> Iterator[Path]:
    """The file of a module. For a package that is its file `entry`."""
    return (file for file in (module.with_suffix(".py"), module / entry) if file.is_file())


@functools.cache
def _imports(file: Path) -> frozenset[Path]:
    found: set[Path] = set()
    try:
        tree = ast.parse(file.read_bytes())
    except SyntaxError:
        # The file has then changed itself, which selects its checks.
        return frozenset()
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and (node.level or (node.module or "").startswith("suites")):
            start = file.parents[node.level - 1] if node.level else ROOT / "testing"
            module = start.joinpath(*(node.module or "").split("."))
            for each in (module, *(module / alias.name for alias in node.names)):
                found.update(_source(each, "__init__.py"))
    return frozenset(found)


@functools.cache
def loaded_by(command: str) -> frozenset[str]:
    """The modules that the command runs with `.ci/tool`, and all that they import."""
    names = re.findall(r"\.ci/tool ([\w.]+)", command.replace(".ci/book", ".ci/tool site.book"))
    files = {file for name in names for package in PACKAGES for file in _source(package.joinpath(*name.split(".")), "__main__.py")}
    while more := {imported for file in files for imported in _imports(file)} - files:
        files |= more
    return frozenset(str(file.relative_to(ROOT)) for file in files)
