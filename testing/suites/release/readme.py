"""The README's shop as a crate of its own, which takes funk from a path, a registry or a git URL."""

import re
import shutil
from pathlib import Path

from ..commands import attempt, expect, output, run
from ..folders import write_files
from ..project import ROOT, TOOL, workspace_version
from ..site.blocks import blocks
from . import registry
from .stage import EXAMPLE_URL, copy_tracked_files, stage
from .users import built


def write_shop(crate: Path, source: str, more_manifest: str = "", more_code: str = "") -> None:
    """Writes the README's first blocks of TOML and Rust as a crate. `source` says where the manifest takes funk-cluster from."""
    dependencies = blocks(ROOT / "README.md", "toml")[0].replace('path = "../funk/cluster"', source)
    manifest = f'[package]\nname = "{crate.name}"\nedition = "2024"\n\n{dependencies}{more_manifest}'
    write_files(crate, {"Cargo.toml": manifest, "src/main.rs": blocks(ROOT / "README.md", "rust")[0] + more_code})
    shutil.copy(ROOT / "Cargo.lock", crate)


def run_shop(crate: Path, variables: dict[str, str] | None = None) -> None:
    """Runs the shop's test, and then three nodes."""
    # With the features of the test, so that the dependencies are compiled once.
    run("cargo", "build", "--quiet", "--all-targets", cwd=crate, env=variables)
    said = output("cargo", "test", "--quiet", cwd=crate, env=variables)
    print(said)
    expect(re.search(r"^test result: ok\. 1 passed", said, re.MULTILINE), "the README's test has not run")
    run(*TOOL, "release.shop", built(crate.name), cwd=crate)


def check_from_path(place: Path) -> None:
    write_shop(place / "from-path", f'path = "{ROOT}/cluster"')
    run_shop(place / "from-path")


def publish_locally(staged: Path, variables: dict[str, str]) -> None:
    """Publishes the crates as a release does. A second run must skip those that are unchanged, and reject one that differs."""
    stage(staged, EXAMPLE_URL)
    # All other dependencies still come from crates.io.
    manifest = staged / "Cargo.toml"
    manifest.write_text(re.sub(r"^(funk.*path = .*version = .*) }$", r'\1, registry = "local" }', manifest.read_text(), flags=re.MULTILINE))
    publish = (*TOOL, "release.publish", "crates", staged, "local", "--backoff", "0")
    run(*publish, env=variables)
    with open(staged / "transport-quic/src/lib.rs", "a") as source:
        source.write("\n")
    status, said = attempt(*publish, env=variables)
    has_skipped = re.search("^funk-core .* already published", said, re.MULTILINE)
    expect(status != 0 and has_skipped and "has a different funk-quic" in said, f"a second run must skip funk-core and reject funk-quic:\n{said}")


def check_from_registry(place: Path) -> None:
    version = workspace_version()
    with registry.served(place / "registry") as variables:
        publish_locally(place / "staged", variables)
        core = f'[dependencies.funk-core]\nversion = "{version}"\nregistry = "local"\n[workspace]\n'
        write_shop(place / "from-registry", f'version = "{version}", registry = "local"', core, "pub use funk::Cluster;\n")
        run_shop(place / "from-registry", variables)


def check_from_git(place: Path) -> None:
    # A repository of its own: this one may be shallow, and cargo does not fetch from such a clone.
    repository, crate = place / "repository", place / "from-git"
    copy_tracked_files(repository)
    run("git", "init", "--quiet", cwd=repository)
    run("git", "add", "--all", cwd=repository)
    run("git", "-c", "user.name=ci", "-c", "user.email=ci@localhost", "commit", "--quiet", "--message", "As it is", cwd=repository)
    source = f'git = "file://{repository}"'
    # In the repository the core keeps its name.
    core = f"[dependencies.funk]\n{source}\n[workspace]\n"
    write_shop(crate, source, core)
    run_shop(crate)
