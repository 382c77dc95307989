"""A temporary MinIO, in a network namespace in which no client of S3 can reach anything else."""

import ctypes
import fcntl
import os
import socket
import struct
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster import PORTS, expect, request, until

CLONE_NEWUSER, CLONE_NEWNET, SIOCSIFFLAGS, IFF_UP = 0x10000000, 0x40000000, 0x8914, 1
BUCKET, USER, PASSWORD = "bucket", "archiver", "only-for-this-test"


def isolate() -> None:
    """Leaves this process only a loopback of its own. It keeps its user, because PostgreSQL does not run as root."""
    user, group = os.geteuid(), os.getegid()
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET | (CLONE_NEWUSER if user else 0)) != 0:
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    if user:
        for name, text in {"setgroups": "deny", "uid_map": f"{user} {user} 1", "gid_map": f"{group} {group} 1"}.items():
            Path("/proc/self", name).write_text(text)
    with socket.socket() as control:
        fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    expect(len(Path("/proc/self/net/route").read_text().splitlines()) <= 1, "the namespace has routes")


@contextmanager
def minio() -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
    """Sets the variables AWS_*, and yields the server and the folder of its bucket. The process must have no threads yet."""
    isolate()
    port = next(PORTS)
    for name in [name for name in os.environ if name.startswith(("AWS_", "MINIO_")) or name.upper().endswith("_PROXY")]:
        del os.environ[name]
    os.environ.update(AWS_ENDPOINT_URL=f"http://127.0.0.1:{port}", AWS_ACCESS_KEY_ID=USER, AWS_SECRET_ACCESS_KEY=PASSWORD)
    with tempfile.TemporaryDirectory() as folder:
        bucket = Path(folder, "data", BUCKET)
        bucket.mkdir(parents=True)
        settings = {"MINIO_ROOT_USER": USER, "MINIO_ROOT_PASSWORD": PASSWORD, "MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "HOME": folder}
        command = ["minio", "server", "--quiet", "--address", f"127.0.0.1:{port}", str(bucket.parent)]
        with subprocess.Popen(command, env={**os.environ, **settings}) as server:
            try:
                until("MinIO", lambda: request(port, "/minio/health/cluster").status == 200)
                yield server, bucket
            finally:
                server.kill()
