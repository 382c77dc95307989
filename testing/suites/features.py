"""Checks that the workspace has one build. Builds nothing.

`cargo run`, `cargo test` and each `cargo test -p` must select the same features of every crate as `cargo test --workspace`. Otherwise
cargo compiles that crate again, with all that depend on it.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

from .arguments import parser_of
from .commands import expect, output
from .project import ROOT

# Only packages outside `cargo test` use these.
UNSHARED = {"tonic", "tokio-stream"}
# Between the version and the features, cargo may print a folder or `(proc-macro)`.
LINE = re.compile(r"^([\w-]+) (v\S+).* \[(.*)\]", re.MULTILINE)


class Crate(NamedTuple):
    name: str
    version: str
    features: str

    def __str__(self) -> str:
        return f"{self.name} {self.version} [{self.features}]"


def selected(*arguments: str) -> set[Crate]:
    """Each crate that `cargo tree` shows with these arguments."""
    tree = output("cargo", "tree", "--quiet", "--locked", "--prefix", "none", "--format", "{p} [{f}]", *arguments, cwd=ROOT)
    crates = {Crate(*fields) for fields in LINE.findall(tree)}
    expect(crates, f"`cargo tree {' '.join(arguments)}` shows no crate")
    return {crate for crate in crates if crate.name not in UNSHARED}


def selected_by_cargo_run() -> set[Crate]:
    """`cargo run` selects the features of all default members, and compiles what the program needs."""
    # The tests enable the simulator in funk-cluster, which the program should not wait for. So that crate and funk-cli are compiled twice.
    needed = {crate[:2] for crate in selected("--edges", "no-dev", "--package", "funk-cli") if crate.name != "funk-cluster"}
    return {crate for crate in selected("--edges", "no-dev") if crate[:2] in needed}


def differences(command: str, selection: set[Crate], workspace: set[Crate]) -> Iterator[str]:
    for crate in sorted(selection - workspace):
        yield f"`{command}` selects {crate}"
        yield from (f"    but the workspace {other}" for other in sorted(workspace) if other[:2] == crate[:2])


def main() -> None:
    parser_of(__doc__).parse_args()
    workspace = selected("--workspace")
    packages = sorted({crate.name for crate in selected("--workspace", "--depth", "0", "--edges", "normal")})
    selections = {"cargo test": selected(), "cargo run": selected_by_cargo_run()}
    selections |= {f"cargo test -p {package}": selected("--package", package) for package in packages}
    lines = [line for command, selection in selections.items() for line in differences(command, selection, workspace)]
    for line in lines:
        print(line)
    expect(not lines, "add the missing features to testing/features/Cargo.toml, or for a crate of this workspace to the package's dev-dependencies")
    print(f"{len(packages)} packages select the same features")


if __name__ == "__main__":
    main()
