"""Runs a command with FUNK_STATE set to a new, temporary PostgreSQL server.

Usage: python3 .ci/programs/with_postgresql.py COMMAND...
"""

import glob
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster import PORTS


@contextmanager
def postgresql() -> Iterator[str]:
    programs = Path(shutil.which("initdb") or max(glob.glob("/usr/lib/postgresql/*/bin/initdb"))).parent
    # It does not run as root.
    user, port = "nobody" if os.getuid() == 0 else None, next(PORTS)
    with tempfile.TemporaryDirectory() as folder:

        def run(program: str, *arguments: str) -> None:
            subprocess.run([programs / program, "-D", folder, *arguments], user=user, cwd=folder, stdout=subprocess.DEVNULL, check=True)

        if user:
            shutil.chown(folder, user)
        run("initdb", "--no-sync", "--username=bank", "--auth=trust")
        run("pg_ctl", "start", "-o", f"-h 127.0.0.1 -p {port} -k {folder}")
        try:
            yield f"postgres://bank@127.0.0.1:{port}/postgres"
        finally:
            run("pg_ctl", "stop", "--mode=immediate")


if __name__ == "__main__":
    with postgresql() as url:
        status = subprocess.call(sys.argv[1:], env={**os.environ, "FUNK_STATE": url})
    sys.exit(status)
