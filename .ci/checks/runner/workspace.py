"""The packages of the Cargo workspace, and which of them a changed file affects."""

import functools
import json
from collections.abc import Iterable
from dataclasses import dataclass
from os.path import relpath
from pathlib import Path

from suites.commands import output
from suites.project import ROOT

# No other package depends on these folders of a package.
PRIVATE_FOLDERS = ("tests", "examples", "benches")


@dataclass(frozen=True)
class Package:
    name: str
    folder: Path
    is_default: bool
    dependencies: frozenset[str]
    test_dependencies: frozenset[str]
    # The folders with the tests that `cargo test` compiles for this package. They may be in another package.
    tested_folders: frozenset[Path]


@functools.cache
def packages() -> tuple[Package, ...]:
    metadata = json.loads(output("cargo", "metadata", "--no-deps", "--format-version=1", cwd=ROOT))
    root = metadata["workspace_root"]
    return tuple(
        Package(
            name=package["name"],
            folder=Path(package["manifest_path"]).parent.relative_to(root),
            is_default=package["id"] in metadata["workspace_default_members"],
            dependencies=frozenset(each["name"] for each in package["dependencies"] if each["kind"] != "dev"),
            test_dependencies=frozenset(each["name"] for each in package["dependencies"] if each["kind"] == "dev"),
            tested_folders=frozenset(Path(relpath(each["src_path"], root)).parent for each in package["targets"] if each["test"]),
        )
        for package in metadata["packages"]
    )


def default_packages() -> tuple[str, ...]:
    """The packages that `cargo test` tests."""
    return tuple(package.name for package in packages() if package.is_default)


def owner(file: str) -> Package | None:
    """The package of a source file. A manifest has none, because its features affect the builds of all packages."""
    if Path(file).name == "Cargo.toml":
        return None
    return next((package for package in packages() if Path(file).is_relative_to(package.folder)), None)


@dataclass(frozen=True)
class Affected:
    """The packages whose libraries and programs may have changed, and those whose tests may have."""

    libraries: frozenset[str]
    tests: frozenset[str]


def affected_by(files: Iterable[str]) -> Affected:
    owned = [(package, Path(file).relative_to(package.folder)) for file in files if (package := owner(file))]
    libraries = {package.name for package, path in owned if path.parts[0] not in PRIVATE_FOLDERS}
    while dependents := {package.name for package in packages() if package.dependencies & libraries} - libraries:
        libraries |= dependents
    tests = {package.name for package, _ in owned} | {package.name for package in packages() if package.test_dependencies & libraries}
    return Affected(frozenset(libraries), frozenset(libraries | tests))
