"""What all crates outside the workspace have in common. They stand for those of users."""

import os
from pathlib import Path

from ..commands import expect
from ..project import ROOT, SINGLE_BUILD


def prepare(place: Path, build: Path) -> None:
    """Sets the variables of cargo for crates in the folder `place`, whose build goes to the folder `build`."""
    expect(not place.is_relative_to(ROOT), f"{place} is inside the workspace, whose flags would reach it")
    # The crates are built only to see that they build and run.
    os.environ.update(SINGLE_BUILD, CARGO_PROFILE_DEV_OPT_LEVEL="0", CARGO_PROFILE_TEST_OPT_LEVEL="0", CARGO_TARGET_DIR=str(build))
    # A node without certificates keeps an authority in the user's data directory.
    os.environ["XDG_DATA_HOME"] = str(place / "data")


def built(program: str) -> Path:
    """The path of a program that one of the crates has built."""
    return Path(os.environ["CARGO_TARGET_DIR"], "debug", program)
