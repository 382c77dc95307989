"""A temporary PostgreSQL server, with its default durability."""

import glob
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .commands import Failed, expect, succeeds
from .processes import Processes


def start_postgresql(processes: Processes, host: str = "127.0.0.1") -> str:
    """Starts a server that ends with the other processes, and returns its URL.

    It asks for no password and has no TLS, so choose another `host` only in a network namespace of the check.
    """
    initdb = shutil.which("initdb") or max(glob.glob("/usr/lib/postgresql/*/bin/initdb"), default=None)
    if not initdb:
        raise Failed("PostgreSQL is missing: install the package postgresql")
    programs, data, port = Path(initdb).resolve().parent, processes.folder / "postgresql", str(processes.port())
    data.mkdir()
    # PostgreSQL refuses to run as root.
    if user := "nobody" if os.getuid() == 0 else None:
        shutil.chown(data, user)
        processes.folder.chmod(0o711)
    options = ["--no-sync", "--encoding=UTF8", "--username=funk", "--auth=trust"]
    expect(processes.spawn("postgresql", [programs / "initdb", "-D", data, *options], cwd=data, user=user).wait() == 0, "initdb has failed")
    if host != "127.0.0.1":
        (data / "pg_hba.conf").write_text("host all all samenet trust\n")
    server = processes.spawn("postgresql", [programs / "postgres", "-D", data, "-h", host, "-p", port, "-k", ""], cwd=data, user=user)
    # Its workers leave its process group. On this signal it ends them at once, and frees its shared memory.
    server.kill_signal = signal.SIGQUIT
    processes.until("PostgreSQL", lambda: succeeds(programs / "pg_isready", "-h", host, "-p", port, "-U", "funk", "-d", "postgres"))
    return f"postgresql://funk@{host}:{port}/postgres" + ("" if host == "127.0.0.1" else "?sslmode=disable")


@contextmanager
def postgresql() -> Iterator[str]:
    with Processes() as processes:
        yield start_postgresql(processes)
