"""Builds the program of the last release from its commit, unless it is there already. Prints its path."""

import tempfile
from pathlib import Path

from .arguments import parser_of
from .commands import run
from .project import LAST_RELEASE, TARGET, export_commit

# As in today's tests, only the core and the loops over every byte are optimised.
OPTIMISED = ("funk", "crc32c", "quinn-proto", "ring")


def build(commit: str) -> Path:
    # A target folder of its own, because cargo confuses workspaces whose packages have the same names and versions.
    target = TARGET / f"release-{commit}"
    program = target / "debug/funk"
    if not program.exists():
        settings = ["profile.dev.opt-level=0", *(f"profile.dev.package.{package}.opt-level='s'" for package in OPTIMISED)]
        with tempfile.TemporaryDirectory() as source:
            export_commit(commit, Path(source))
            command = ["cargo", "build", "--quiet", "--locked", "--package=funk-cli", *(f"--config={each}" for each in settings)]
            run(*command, cwd=Path(source), env={"CARGO_TARGET_DIR": target, "CARGO_INCREMENTAL": "0"})
    return program


def main() -> None:
    parser_of(__doc__).parse_args()
    print(build(LAST_RELEASE))


if __name__ == "__main__":
    main()
