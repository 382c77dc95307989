"""Shows that the model catches deliberate faults. Each pinned scenario must hold without them, and break the named rule with each fault in its `catches`.

The scenarios run on the TypeScript SDK, so that they reach the faults of the owner and those of the proxy.
"""

from dataclasses import replace

from ..arguments import absolute, parser_of, require_program
from ..commands import expect
from .driver import Play, Rules, play_all
from .pinned import read_pinned
from .proxies import Faults, Proxies, Software, software, started
from .scenario import DEPLOY, Json

# In seconds. A fault that leaves a job asleep costs this much.
PATIENCE = 30


def run(nodes: Software, scenarios: list[Json]) -> list[Play]:
    has_deploy = any(order["do"] == DEPLOY for scenario in scenarios for order in scenario["world"])
    with started(nodes) as cluster:
        return play_all(Proxies(cluster, nodes, Faults.OUTAGE if has_deploy else Faults.NONE), scenarios, Rules(PATIENCE))


def main() -> None:
    scenarios = {fault: scenario for scenario in read_pinned().values() for fault in scenario.get("catches", ())}
    parser = parser_of(__doc__)
    parser.add_argument("funk", type=absolute, help="the program of `.ci/tool mutants --build-program`")
    parser.add_argument("--only", nargs="+", choices=scenarios, default=list(scenarios), metavar="FAULT", help=", ".join(scenarios))
    options = parser.parse_args()
    require_program(parser, options.funk)
    if b"FUNK_MUTANT" not in options.funk.read_bytes():
        parser.error(f"{options.funk} has no deliberate faults: build a program with `.ci/tool mutants --build-program`")
    nodes = software(options.funk, "typescript", None)
    for play in run(nodes, [scenarios[fault] for fault in options.only]):
        expect(not play.violation, f"{play.scenario['name']} fails without a fault:\n{play.report()}")
    missed = []
    for fault in options.only:
        scenario = scenarios[fault]
        [play] = run(replace(nodes, variables={**nodes.variables, "FUNK_MUTANT": fault}), [scenario])
        if play.violation and play.violation.rule == scenario["catches"][fault]:
            print(f"caught {fault} by {play.violation}", flush=True)
        else:
            print(f"{scenario['name']} does not break the rule {scenario['catches'][fault]} with {fault}:\n{play.report()}", flush=True)
            missed.append(fault)
    expect(not missed, f"the model has missed {', '.join(missed)}")


if __name__ == "__main__":
    main()
