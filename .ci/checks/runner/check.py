"""One row of the table of checks."""

from dataclasses import dataclass
from enum import Enum


class Tier(Enum):
    """The command that runs a check. A build runs only for the checks that name it in `after`."""

    GATE = ".ci/run"
    FULL = ".ci/full"
    BUILD = "build"


class Load(Enum):
    """How a check shares the machine with others."""

    # It holds cargo's lock on the target folder, so only one runs at a time.
    CARGO = "cargo"
    # Its result does not depend on its speed, so it takes the processor time that others leave unused.
    PROCESSOR = "processor"
    # It has timeouts on the wall clock, and mostly waits. It has the highest priority, and few others of its kind run beside it.
    CLOCK = "clock"
    # It measures, so nothing runs beside it.
    IDLE = "idle"


@dataclass(frozen=True)
class Check:
    name: str
    summary: str
    # Lines of bash. `variables` in command_line.py lists the variables that they can use.
    command: str
    tier: Tier
    load: Load
    # The builds that must succeed first.
    after: tuple[str, ...] = ()

    # What it depends on. The check claims these files and folders, and runs if one of them changes.
    paths: tuple[str, ...] = ()
    # Patterns of further files that it reads. It does not claim them, because other checks may depend on them too.
    scans: tuple[str, ...] = ()
    # The packages whose libraries or programs it uses. Cargo adds their dependencies.
    uses: tuple[str, ...] = ()
    # The packages whose tests it builds or runs. `$packages` selects those that a change affects.
    tests: tuple[str, ...] = ()
    # A check that includes this one. If that runs for all its packages, this one is left out.
    part_of: str | None = None

    # What it needs of the machine. The runner installs these programs, by their names in tools.py.
    tools: tuple[str, ...] = ()
    # Without one of these, some tests print SKIPPED. FUNK_WAIVE decides whether that fails the check.
    optional_tools: tuple[str, ...] = ()
    needs_root: bool = False
    node_version: int = 20

    # Checks with the same job share a machine on GitHub, and so a build. By default a check has a job of its own.
    job: str | None = None
