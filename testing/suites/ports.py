"""Reserves ports of the loopback interface, so that checks can run side by side."""

import itertools
import os
import socket
from contextlib import ExitStack

from .commands import Failed

# `funk dev` and the Rust tests take ports below this range. Linux gives those above it to clients, which could then take the port of a
# process that restarts.
PORTS = range(20_000, 32_768)
_numbers = itertools.count(os.getpid())


def reserve(port: int, cleanup: ExitStack) -> bool:
    """Reserves the port until the cleanup. Returns false if another check has reserved it, or a program uses it."""
    # The lock is an abstract Unix socket. Like the port it belongs to the network namespace, and it ends with this process.
    lock = socket.socket(socket.AF_UNIX)
    with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        # Servers set this option too, so the closed connections of an earlier server do not occupy the port.
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            lock.bind(f"\0funk-port-{port}")
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
        except OSError:
            lock.close()
            return False
    cleanup.enter_context(lock)
    return True


def reserve_any(cleanup: ExitStack) -> int:
    """Reserves a port for TCP and UDP until the cleanup."""
    for _ in PORTS:
        if reserve(port := PORTS[next(_numbers) % len(PORTS)], cleanup):
            return port
    raise Failed(f"no port from {PORTS[0]} to {PORTS[-1]} is free")
