"""A temporary MinIO, in a network namespace in which no client of S3 can reach anything else."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ..client import request
from ..namespaces import isolate
from ..processes import Process, Processes
from ..tools import provide

BUCKET, USER, PASSWORD = "bucket", "archiver", "only-for-this-test"


@contextmanager
def minio() -> Iterator[tuple[Process, Path]]:
    """Sets the variables AWS_*, and yields the server and the folder of its bucket. The process must have no threads yet."""
    provide("minio")
    isolate()
    for name in [name for name in os.environ if name.startswith(("AWS_", "MINIO_")) or name.upper().endswith("_PROXY")]:
        del os.environ[name]
    with Processes() as processes:
        port, bucket = processes.port(), processes.folder / "data" / BUCKET
        os.environ.update(AWS_ENDPOINT_URL=f"http://127.0.0.1:{port}", AWS_ACCESS_KEY_ID=USER, AWS_SECRET_ACCESS_KEY=PASSWORD)
        bucket.mkdir(parents=True)
        settings = {"MINIO_ROOT_USER": USER, "MINIO_ROOT_PASSWORD": PASSWORD, "MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "HOME": str(processes.folder)}
        server = processes.spawn("minio", ["minio", "server", "--quiet", "--address", f"127.0.0.1:{port}", bucket.parent], settings)
        processes.until("MinIO", lambda: request(port, "/minio/health/cluster").status == 200)
        yield server, bucket
