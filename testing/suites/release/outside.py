"""Checks what users get, in crates outside the workspace. Neither .cargo/config.toml nor any flag of the workspace reaches them.

The README's program and test run from a registry in a local folder, and from a git URL. The packages, unpacked in a folder of their own,
run the shortest embedding and `funk`. The tutorial's tests run from a path.

A PART runs only this:

  shop       the README's program and test, from a path
  registry   the README's program and test, from the registry
  tutorial   the tutorial's tests
"""

from contextlib import nullcontext

from ..arguments import absolute, parser_of
from ..folders import scratch_folder
from ..project import TARGET
from . import packed, readme, tutorial, users

PARTS = {"shop": readme.check_from_path, "registry": readme.check_from_registry, "tutorial": tutorial.check}
EVERYTHING = [readme.check_from_registry, packed.check, readme.check_from_git, tutorial.check]


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("folder", nargs="?", metavar="FOLDER", help="an empty folder, which keeps the crates (default: a temporary one)")
    parser.add_argument("part", nargs="?", choices=PARTS, metavar="PART", help=", ".join(PARTS))
    arguments = parser.parse_args()
    folder, part = arguments.folder, arguments.part
    if folder in PARTS and not part:
        folder, part = None, folder
    with nullcontext(absolute(folder)) if folder else scratch_folder() as place:
        users.prepare(place, TARGET / "outside")
        if place.exists() and (not place.is_dir() or any(place.iterdir())):
            parser.error(f"{place} is not an empty folder")
        for check in [PARTS[part]] if part else EVERYTHING:
            check(place)


if __name__ == "__main__":
    main()
