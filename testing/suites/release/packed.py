"""The crates exactly as crates.io would get them, unpacked in a workspace of their own, without `tokio_unstable`."""

import json
import subprocess
import time
from pathlib import Path

from ..commands import expect, run
from ..folders import copy_into, write_files
from ..project import ROOT, TARGET, workspace_version
from .stage import EXAMPLE_URL, stage
from .users import built

PACKAGES = [f"funk-{name}" for name in ("core", "quic", "sim", "history", "http", "state", "config", "proxy", "cluster", "cli")]
WORKSPACE = """\
[workspace]
resolver = "3"
# Their tests need the simulator, and so tokio_unstable.
exclude = ["funk-cluster", "funk-sim", "funk-state"]
members = ["embedding", "funk-core", "funk-quic", "funk-history", "funk-http", "funk-config", "funk-proxy", "funk-cli"]

[patch.crates-io]
"""
EMBEDDING = """\
[package]
name = "embedding"
version = "0.0.0"
edition = "2024"

[dependencies]
bytes = "1"
funk-core = "VERSION"
funk-quic = "VERSION"
tokio = { version = "1", features = ["rt-multi-thread", "macros"] }

[lints.rust]
unexpected_cfgs = { level = "warn", check-cfg = ["cfg(tokio_unstable)"] }
"""
STABLE_ONLY = """
#[cfg(tokio_unstable)]
compile_error!("this must be built without tokio_unstable");
"""


def selection(*packages: str) -> list[str]:
    return [f"--package={package}" for package in packages]


def unpack_crates(place: Path) -> None:
    stage(place / "packaged", EXAMPLE_URL)
    run("cargo", "package", "--quiet", "--locked", "--no-verify", "--target-dir", TARGET, *selection(*PACKAGES), cwd=place / "packaged")
    for package in PACKAGES:
        (place / package).mkdir()
        # Packed files have a fixed date, by which cargo would keep what an earlier run has built.
        run("tar", "-xzf", TARGET / f"package/{package}-{workspace_version()}.crate", "--touch", "--strip-components", "1", "-C", place / package)
        # The licence files are symbolic links, whose targets must have been packed.
        for licence in (place / package / "LICENSE-APACHE", place / package / "LICENSE-MIT"):
            expect(licence.is_file() and licence.read_bytes() == (ROOT / licence.name).read_bytes(), f"{package} lacks the text of {licence.name}")


def write_workspace(place: Path) -> None:
    unpack_crates(place)
    shortest = (ROOT / "cli/examples/shortest.rs").read_text(encoding="utf-8")
    write_files(place / "embedding", {"Cargo.toml": EMBEDDING.replace("VERSION", workspace_version()), "src/main.rs": shortest + STABLE_ONLY})
    copy_into(place, [ROOT / name for name in ("Cargo.lock", "README.md", "docs", "deploy")])
    patches = "".join(f'{package} = {{ path = "{package}" }}\n' for package in PACKAGES if package != "funk-cli")
    write_files(place, {"Cargo.toml": WORKSPACE + patches})


def run_programs(place: Path) -> None:
    """Runs the shortest embedding, and a node of `funk` that answers one call and then stops cleanly."""
    run(built("embedding"), cwd=place)
    funk, events = built("funk"), place / "events"
    command = [str(funk), "node", "--name", "n1", "--listen", "127.0.0.1:0", "--json"]
    with open(events, "w") as file, subprocess.Popen(command, cwd=place, stdout=file) as node:
        try:
            while '"to":"operational"' not in events.read_text():
                expect(node.poll() is None, f"the node has exited with status {node.returncode}")
                time.sleep(0.1)
            address = json.loads(events.read_text().partition("\n")[0])["addr"]
            run(funk, "call", "--connect", address, "--increment", "apples", cwd=place)
        finally:
            node.terminate()
    expect(node.returncode == 0, f"the node has exited with status {node.returncode} after SIGTERM")


def check(place: Path) -> None:
    """Makes the folder a workspace, whose programs must run, and whose tests and documentation must compile."""
    write_workspace(place)
    run("cargo", "build", "--quiet", *selection("embedding", "funk-cli"), cwd=place)
    run_programs(place)
    # The packages' tests are only compiled, because the repository's own run has executed them.
    tested = selection("funk-core", "funk-quic", "funk-history", "funk-cli")
    run("cargo", "check", "--quiet", "--all-targets", *tested, cwd=place)
    documented = selection("funk-core", "funk-quic", "funk-history", "funk-http", "funk-config", "funk-cli")
    run("cargo", "doc", "--quiet", *documented, "--no-deps", cwd=place, env={"RUSTDOCFLAGS": "-D warnings"})
