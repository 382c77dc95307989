"""Small disks and slow links, in namespaces of this process."""

import contextlib
import ctypes
import os
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

CLONE_NEWNS, CLONE_NEWUSER, CLONE_NEWNET = 0x20000, 0x10000000, 0x40000000


def run(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True)


def longest_sync(continues: Callable[[], bool]) -> float:
    """Appends a block to a file in TMPDIR and syncs it, every 10 ms. Returns the seconds of the longest: the machine's own stall."""
    longest = 0.0
    with tempfile.TemporaryFile(buffering=0) as file:
        while continues():
            started = time.monotonic()
            file.write(bytes(4096))
            os.fdatasync(file.fileno())
            longest = max(longest, time.monotonic() - started)
            time.sleep(0.01)
    return longest


def isolate() -> None:
    """Gives this process its own mounts and network. It must have no threads yet."""
    maps = {"setgroups": "deny", "uid_map": f"0 {os.geteuid()} 1", "gid_map": f"0 {os.getegid()} 1"}
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWUSER | CLONE_NEWNS | CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "cannot create namespaces")
    for name, text in maps.items():
        Path("/proc/self", name).write_text(text)
    run("ip", "link", "set", "lo", "up")


@contextlib.contextmanager
def mounted(disk: Path, mib: int) -> Iterator[None]:
    run("mount", "--mkdir", "-t", "tmpfs", "-o", f"size={mib}m", "funk", disk)
    try:
        yield
    finally:
        run("umount", disk)


def resize(disk: Path, mib: int) -> None:
    run("mount", "--options-mode", "ignore", "-o", f"remount,size={mib}m", disk)


def free_mib(disk: Path) -> int:
    return shutil.disk_usage(disk).free >> 20


@contextlib.contextmanager
def occupied(disk: Path, leave_mib: int) -> Iterator[None]:
    """Another program's file takes all the free space but `leave_mib`."""
    run("fallocate", "--length", str(shutil.disk_usage(disk).free - (leave_mib << 20)), disk / "other")
    try:
        yield
    finally:
        (disk / "other").unlink()


@contextlib.contextmanager
def slow_link(address: str, megabytes_per_second: int) -> Iterator[Callable[[], int]]:
    """Limits the traffic to `address`. Yields a function that counts its bytes."""

    def tc(words: str) -> str:
        return run("tc", *words.split())

    tc("qdisc add dev lo root handle 1: htb")
    try:
        tc(f"class add dev lo parent 1: classid 1:1 htb rate {megabytes_per_second}mbps burst 256k cburst 256k quantum 65536")
        tc(f"filter add dev lo parent 1: protocol ip u32 match ip dport {address.split(':')[1]} 0xffff flowid 1:1")
        yield lambda: int(re.findall(r"Sent (\d+)", tc("-s class show dev lo"))[0])
    finally:
        tc("qdisc del dev lo root")
