"""Fills the default store of three proxies, and kills a node. Then replaces a node under writes, and kills the leader during that transfer.

All settings are the defaults. Meanwhile another key is written every 10 ms. Prints the rate of each phase, the longest stall of that key,
and each node's peak memory. Fails if a request fails, a value is wrong, a lease expires before the first kill, or a node takes more than
500 MB. TMPDIR needs room for four data directories.

With --small-disks it instead runs the named checks, or all, with a tmpfs for each node. That needs user namespaces and `tc`.
"""

import argparse
import signal
import subprocess
import time

from ..commands import Failed, expect
from ..namespaces import isolate
from ..seeds import seed_random
from ..tools import provide
from . import large, program, space, transfers
from .proxies import Settings, interrupted

CHECKS = {check.__name__.replace("_", "-"): check for check in space.CHECKS + transfers.CHECKS}


def passes(name: str, settings: Settings) -> bool:
    print(f"== {name}", flush=True)
    started = time.monotonic()
    try:
        CHECKS[name](settings)
    except (Failed, subprocess.SubprocessError) as failure:
        print(f"{name} FAILED: {failure}", flush=True)
        return False
    print(f"{name} passed in {time.monotonic() - started:.0f} s", flush=True)
    return True


def main() -> None:
    checks = "checks:\n" + "\n".join(f"  {name:22}{check.__doc__}" for name, check in CHECKS.items())
    parser = argparse.ArgumentParser(prog=".ci/tool store", description=__doc__, epilog=checks, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("funk", help="an optimised build of the program")
    parser.add_argument("--megabytes", type=int, default=1_000, help="the size of the store")
    parser.add_argument("--value-bytes", type=int, nargs="+", default=[20_000, 480_000], help="the keys have these sizes in turn")
    parser.add_argument("--write-rate", type=float, default=10, help="MB/s while a node is replaced")
    parser.add_argument("--keyed-minutes", type=float, default=1)
    parser.add_argument("--small-disks", nargs="*", choices=CHECKS, metavar="CHECK")
    options = parser.parse_args()
    seed_random()
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, lambda *_: interrupted.set())
    if options.small_disks is None:
        settings = Settings(options.funk, program.serve(), options.megabytes, hang_seconds=3_600)
        large.measure(settings, options.value_bytes, options.write_rate, options.keyed_minutes)
        return
    provide("tc")
    isolate(with_mounts=True)
    # These checks are about space, so a busy machine must not cause a failover.
    settings = Settings(options.funk, program.serve(), options.megabytes, hang_seconds=300, flags=("--failover", "3"))
    failed = [name for name in options.small_disks or CHECKS if interrupted.is_set() or not passes(name, settings)]
    expect(not failed, " ".join(failed))


if __name__ == "__main__":
    main()
