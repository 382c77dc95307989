"""Times a restore from MinIO, and that of a backup of the same state. Each goes into three new nodes with the log store.

Fails if the first takes more than twice as long, or more than 512 MB. FUNK must be optimised, and have the feature `s3`.
"""

import argparse
import json
import os
import random
import subprocess
import tempfile
import time
from collections.abc import Iterable

from ..cluster import Cluster
from ..commands import expect
from ..seeds import seed_random
from .archive import FLAGS, archived_ms, await_archive
from .bank import bank
from .minio import BUCKET, minio

URL = f"s3://{BUCKET}/speed"
LOG = [*FLAGS, "--state", "log"]
# The changes are imported in so many files. Each import has a fixed cost, because it waits for every shard.
ROUNDS = 6
MAX_RATIO, MAX_MEGABYTES = 2, 512


def run(cluster: Cluster, *words: str) -> tuple[float, int]:
    """Returns the seconds and the peak megabytes of the command."""
    begun = time.monotonic()
    with subprocess.Popen(cluster.command("state", *words), env=cluster.environment, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    expect(status == 0, f"funk state {words[0]} has failed")
    return time.monotonic() - begun, (usage.ru_maxrss << 10) // 10**6


def write(cluster: Cluster, keys: Iterable[int], value_bytes: int) -> None:
    with (path := cluster.folder / "lines").open("w") as file:
        for key in keys:
            print(json.dumps({"kind": "proxy", "key": str(key), "text": random.randbytes(value_bytes // 2).hex()}), file=file)
    run(cluster, "import", str(path), "--json")


def main() -> None:
    parser = argparse.ArgumentParser(prog=".ci/tool programs.archive_speed", description=__doc__)
    parser.add_argument("funk", type=os.path.realpath)
    parser.add_argument("--megabytes", type=int, default=1_000, help="the size of the base")
    parser.add_argument("--value-bytes", type=int, default=1_000)
    parser.add_argument("--changes", type=int, default=360_000, help="of random keys; the default is an hour at 100 a second")
    parser.add_argument("--minutes", type=float, default=0, help="spread the changes over this time, which gives more segments")
    options = parser.parse_args()
    seed_random()
    keys, results = range(options.megabytes * 10**6 // options.value_bytes), []
    with minio(), tempfile.TemporaryDirectory() as folder:
        with Cluster.running(options.funk, bank(), *LOG, "--feed", "512") as cluster:
            write(cluster, keys, options.value_bytes)
            archiver = cluster.spawn("archiver", cluster.command("state", "archive", URL))
            while not archived_ms(cluster, URL):
                expect(archiver.poll() is None, "the archiver has exited")
                time.sleep(1)
            for _ in range(ROUNDS):
                due = time.monotonic() + options.minutes * 60 / ROUNDS
                write(cluster, random.sample(keys, options.changes // ROUNDS), options.value_bytes)
                time.sleep(max(0, due - time.monotonic()))
            await_archive(cluster, URL)
            run(cluster, "backup", f"{folder}/backup")
        for source in [f"{folder}/backup"], ["--archive", URL]:
            with Cluster.running(options.funk, bank(), *LOG) as cluster:
                results.append(run(cluster, "restore", *source))
    (plain, plain_megabytes), (seconds, megabytes) = results
    print(f"backup: {plain:.1f} s, {plain_megabytes} MB; archive: {seconds:.1f} s, {megabytes} MB; {seconds / plain:.2f} times as long")
    expect(seconds <= MAX_RATIO * plain and megabytes <= MAX_MEGABYTES, "the restore misses its target")


if __name__ == "__main__":
    main()
