"""Runs three proxies with a program on the Python SDK, and a gateway, each in a network namespace. All settings are the defaults.

Clients append unique numbers to lists, read the lists, and transfer money by messages. Meanwhile each fault below occurs, in an order
that follows from the seed. Fails if the history of a list is not linearisable, the sum is wrong, or service does not return during and
after a fault. It needs root.
"""

import argparse
import os
import shlex
import sys
from pathlib import Path
from random import Random

from .. import mutants
from ..arguments import absolute, parser_of, require_program
from ..commands import Failed, expect
from ..namespaces import isolate
from ..sdks.python import install
from ..seeds import seed_random
from ..tools import provide
from .clients import Clients
from .faults import FAULTS, Drill
from .history import Outcome
from .proxies import STORES, Proxies

PRINTED_VIOLATIONS = 10


def run(options: argparse.Namespace, uvicorn: Path, store: str, seed: int) -> None:
    print(f"== {store}", flush=True)
    with Proxies(options.funk, timeout=options.timeout) as cluster:
        cluster.set_up(uvicorn, store, options.fault)
        clients = Clients(cluster, f"{seed} {store}")
        clients.await_service(cluster.all_nodes())
        with clients.running():
            for name in Random(f"{seed} {store}").sample(list(FAULTS), len(FAULTS)):
                if name in options.only:
                    # Each fault has a generator of its own, so that it makes the same choices with --only and --store.
                    FAULTS[name](Drill(cluster, clients, Random(f"{seed} {store} {name}"), options.reads))
        violations = clients.violations()
        cluster.expect_alive()
        print(clients.summary(), *violations[:PRINTED_VIOLATIONS], sep="\n", flush=True)
        if options.fault:
            expect(violations, f"the history and the sum are right despite the deliberate fault {options.fault}")
            print(f"caught {options.fault}: {len(violations)} violations", flush=True)
        else:
            expect(not violations, f"{len(violations)} violations")
            expect(any(transfer.outcome is Outcome.ACKNOWLEDGED for transfer in clients.transfers), "no transfer has succeeded")
            print(f"each list is linearisable and the sum is right, after {clients.now():.0f} s", flush=True)


def main() -> None:
    parser = parser_of(__doc__)
    parser.epilog = "faults:\n" + "\n".join(f"  {name:18}{fault.__doc__}" for name, fault in FAULTS.items())
    parser.add_argument("funk", type=absolute, help="the program")
    parser.add_argument("--store", choices=STORES, help="use only this store (default: each in turn)")
    parser.add_argument("--only", nargs="+", choices=FAULTS, default=list(FAULTS), metavar="FAULT", help="cause only these of the faults below")
    parser.add_argument("--reads", type=int, default=100, help="a fault lasts for so many reads after service has returned (default: %(default)s)")
    parser.add_argument("--timeout", type=float, default=60, help="the seconds in which service must return (default: %(default)s)")
    parser.add_argument(
        "--fault", metavar="NAME", help="switch on this deliberate fault of `.ci/tool mutants --build-program`, and pass only if the history or sum is wrong"
    )
    options = parser.parse_args()
    require_program(parser, options.funk)
    if options.fault and options.fault not in mutants.declared(mutants.DECLARATIONS):
        parser.error(f"no crate declares the deliberate fault {options.fault}")
    if options.fault and b"FUNK_MUTANT" not in options.funk.read_bytes():
        parser.error(f"{options.funk} has no deliberate faults: build a program with `.ci/tool mutants --build-program`")
    expect(os.geteuid() == 0, "network namespaces need root")
    stores = [options.store] if options.store else STORES
    provide("ip", "nft", "tc", *({"postgresql"} & set(stores)))
    uvicorn = install() / "uvicorn"
    seed = seed_random()
    isolate()
    for store in stores:
        try:
            run(options, uvicorn, store, seed)
        except Failed as failure:
            arguments = [*sys.argv[1:], *([] if options.store else ["--store", store])]
            raise Failed(f"{failure}\nTo repeat it: FUNK_FIRST_SEED={seed} {parser.prog} {shlex.join(arguments)}") from None


if __name__ == "__main__":
    main()
