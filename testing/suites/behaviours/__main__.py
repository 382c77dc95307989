"""Runs the table of behaviours against the same program in each language and framework. Without a PART it runs all.

An entry passes if the result is right, or if the program gets a loud error. testing/suites/behaviours/README.md describes the programs.
"""

import shutil
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from ..arguments import absolute, add_parts, parser_of, require_program
from ..cluster import Cluster, Node
from ..commands import Failed, expect
from ..jobs.proxies import Software, software
from ..processes import Process
from ..project import TARGET
from ..sdks import typescript
from .entries import TABLE, Entry
from .program import RECEIPT_SECONDS, Loud, Program

PROGRAMS = Path(__file__).with_name("programs")
IN_PYTHON = ("fastapi", "starlette", "flask", "django")
IN_TYPESCRIPT = ("express", "hono", "fastify")
RELEASES = (1, 2, 1)
FLAGS = [
    *(word for kind in ("account", "profile", "wallet") for word in ("--route", f"/{kind}s/{{key}} kind={kind}")),
    *("--state", "log", "--keep-idempotency-keys", str(RECEIPT_SECONDS)),
    # The programs share the machine.
    *("--no-shedding", "--hang-timeout", "60"),
]


class InRust(Cluster):
    """The program needs no proxy. `funk` only runs the operator's commands."""

    def __init__(self, funk: Path, example: Path) -> None:
        super().__init__(funk)
        self.example = example

    def spawn_node(self, node: Node) -> Process:
        variables = {f"FUNK_{name.upper().replace('-', '_')}": value for name, value in self.settings_of(node).items()}
        return self.spawn(node.name, [self.example], variables)


def stages(entry: Entry, program: Program) -> Iterator[None]:
    yield from entry(program) or ()


def run_table(cluster: Cluster) -> dict[str, str]:
    """The reason for each entry that fails."""
    failures = dict[str, str]()

    def advance(name: str) -> None:
        try:
            next(running[name], None)
        except (Failed, Loud, OSError) as failure:
            failures[name] = str(failure)

    with cluster, ThreadPoolExecutor(len(TABLE)) as pool:
        program = Program(cluster)
        running = {name: stages(entry, program) for name, entry in TABLE.items()}
        for release in RELEASES:
            program.deploy(release)
            list(pool.map(advance, TABLE))
    return failures


def node_project(sdk: Software, folder: Path) -> Path:
    """A project with the programs, the frameworks, and the SDK of `sdk`."""
    project = Path(shutil.copytree(PROGRAMS, folder / "project"))
    (modules := project / "node_modules").mkdir()
    (modules / "funk-cluster").symlink_to(Path(sdk.program[-1]).parent)
    (folder / "node_modules").symlink_to(typescript.install())
    return project


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("funk", type=absolute, metavar="FUNK", help="the path of the program")
    add_parts(parser, ("rust", *IN_PYTHON, *IN_TYPESCRIPT))
    parser.add_argument("--rust", type=absolute, default=TARGET / "debug/examples/behaviours", metavar="PATH", help="the built example `behaviours`")
    parser.add_argument("--sdk", metavar="COMMIT", help="use the SDKs of this commit")
    options = parser.parse_intermixed_args()
    require_program(parser, options.funk)
    clusters = dict[str, Cluster]()
    with tempfile.TemporaryDirectory() as folder:
        project = None
        for name in options.parts:
            if name in IN_PYTHON:
                sdk = software(options.funk, "python", options.sdk, PROGRAMS / f"{name}_app.py")
                clusters[name] = Cluster(options.funk, sdk.program, *FLAGS)
                clusters[name].environment.update(sdk.variables)
            elif name in IN_TYPESCRIPT:
                project = project or node_project(software(options.funk, "typescript", options.sdk), Path(folder))
                clusters[name] = Cluster(options.funk, ["node", project / f"{name}.mjs"], *FLAGS)
            else:
                clusters[name] = InRust(options.funk, options.rust)
        with ThreadPoolExecutor(len(clusters)) as pool:
            results = dict(zip(clusters, pool.map(run_table, clusters.values()), strict=True))
    for entry in TABLE:
        failed = {name: failures[entry] for name, failures in results.items() if entry in failures}
        print("FAIL" if failed else "ok  ", entry, *(f"\n       {name}: {reason}" for name, reason in failed.items()))
    expect(not any(results.values()), "the table does not hold")


if __name__ == "__main__":
    main()
