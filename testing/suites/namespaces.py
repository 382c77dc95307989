"""Separates a check from the machine's network and mounts."""

import ctypes
import fcntl
import os
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from .commands import expect

CLONE_NEWNS, CLONE_NEWUSER, CLONE_NEWNET, SIOCSIFFLAGS, IFF_UP = 0x20000, 0x10000000, 0x40000000, 0x8914, 1


def _unshare(flags: int) -> None:
    if ctypes.CDLL(None, use_errno=True).unshare(flags) != 0:
        raise OSError(ctypes.get_errno(), "cannot create namespaces")


def create_network_namespace(cleanup: ExitStack) -> str:
    """Returns the path of a new namespace, for `ip` and `nsenter`. It has no name, and ends with the cleanup and its last process."""

    def create() -> int:
        _unshare(CLONE_NEWNET)
        return os.open("/proc/thread-self/ns/net", os.O_RDONLY)

    # Only the calling thread enters the namespace.
    with ThreadPoolExecutor(1) as pool:
        descriptor = pool.submit(create).result()
    cleanup.callback(os.close, descriptor)
    return f"/proc/{os.getpid()}/fd/{descriptor}"


def isolate(*, with_mounts: bool = False) -> None:
    """Leaves this process only a loopback interface of its own. The process must have no threads yet.

    With `with_mounts` it also gets its own mounts, and becomes their root. Otherwise it keeps its user, so that PostgreSQL can run.
    """
    user, group = os.geteuid(), os.getegid()
    flags = CLONE_NEWNET | (CLONE_NEWNS if with_mounts else 0) | (CLONE_NEWUSER if with_mounts or user else 0)
    _unshare(flags)
    if flags & CLONE_NEWUSER:
        new_user, new_group = (0, 0) if with_mounts else (user, group)
        for name, text in {"setgroups": "deny", "uid_map": f"{new_user} {user} 1", "gid_map": f"{new_group} {group} 1"}.items():
            Path("/proc/self", name).write_text(text)
    with socket.socket() as control:
        fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    expect(len(Path("/proc/self/net/route").read_text().splitlines()) <= 1, "the namespace has routes")
