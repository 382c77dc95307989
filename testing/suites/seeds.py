"""Makes the random choices of a check repeatable."""

import os
import random
import sys

from .commands import expect


def seed_random(default: int | None = None) -> int:
    """Seeds the module `random` with FUNK_FIRST_SEED, or else with the default, or else with a new number. Prints and returns the seed."""
    seed = os.environ.get("FUNK_FIRST_SEED") or str(random.getrandbits(30) if default is None else default)
    expect(seed.isdecimal(), f"FUNK_FIRST_SEED must be a number, not {seed!r}")
    print(f"FUNK_FIRST_SEED={seed} repeats the random choices, but not their timing", file=sys.stderr)
    random.seed(int(seed))
    return int(seed)
