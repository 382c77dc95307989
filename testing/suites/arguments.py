"""The command lines of the modules."""

import argparse
import os
import sys
from collections.abc import Collection
from pathlib import Path


def parser_of(description: str | None) -> argparse.ArgumentParser:
    """A parser for the module that `.ci/tool` runs. Its help keeps the layout of the description."""
    spec = sys.modules["__main__"].__spec__
    name = f".ci/tool {spec.name.partition('.')[2].removesuffix('.__main__')}" if spec else sys.argv[0]
    return argparse.ArgumentParser(prog=name, description=description, formatter_class=argparse.RawDescriptionHelpFormatter)


def add_parts(parser: argparse.ArgumentParser, names: Collection[str], default: Collection[str] = ()) -> None:
    """Adds `parts`, any number of these names. Without one it holds the default, or all names."""

    # Python 3.11 would reject the default if the names were given as `choices`.
    def part(name: str) -> str:
        if name not in names:
            raise argparse.ArgumentTypeError(f"there is no part {name!r}; there are {', '.join(names)}")
        return name

    parser.add_argument("parts", nargs="*", type=part, default=list(default or names), metavar="PART", help=", ".join(names))


def absolute(text: str) -> Path:
    """The type of a path that must stay valid in other folders."""
    return Path(text).resolve()


def require_program(parser: argparse.ArgumentParser, path: Path) -> None:
    if not (path.is_file() and os.access(path, os.X_OK)):
        parser.error(f"{path} is not a program")
