"""Small disks and slow links, for a process that has namespaces of its own."""

import contextlib
import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from ..commands import output, run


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
def slow_link(port: int, megabytes_per_second: int) -> Iterator[Callable[[], int]]:
    """Limits the traffic to this port. Yields a function that counts its bytes."""

    def tc(words: str) -> str:
        return output("tc", *words.split())

    tc("qdisc add dev lo root handle 1: htb")
    try:
        tc(f"class add dev lo parent 1: classid 1:1 htb rate {megabytes_per_second}mbps burst 256k cburst 256k quantum 65536")
        tc(f"filter add dev lo parent 1: protocol ip u32 match ip dport {port} 0xffff flowid 1:1")
        yield lambda: int(re.findall(r"Sent (\d+)", tc("-s class show dev lo"))[0])
    finally:
        tc("qdisc del dev lo root")
