"""Runs a command with FUNK_STATE set to a new, temporary PostgreSQL server.

Usage: .ci/tool programs.with_postgresql COMMAND...
"""

import subprocess
import sys

from ..commands import environment
from ..postgresql import postgresql
from ..tools import provide


def main() -> int:
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    provide("postgresql")
    with postgresql() as url:
        command = subprocess.Popen(sys.argv[1:], env=environment({"FUNK_STATE": url}))
        try:
            return command.wait()
        finally:
            # After an interrupt, the command needs time to end its own processes.
            command.terminate()
            command.wait()


if __name__ == "__main__":
    sys.exit(main())
