"""The repository: its folders, its releases, and the settings of its builds."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

from .commands import Failed, output, succeeds

SUITES = Path(__file__).resolve().parent
ROOT = SUITES.parents[1]
# The packages whose modules `.ci/tool` runs.
PACKAGES = (SUITES, ROOT / ".ci/checks")
TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target").resolve()
# The command that runs a module of this package in another process.
TOOL = (sys.executable, str(ROOT / ".ci/tool"))
# Variables for a build that no later change of the source reuses. A panic names its line without debug information, too.
SINGLE_BUILD = {"CARGO_INCREMENTAL": "0", "CARGO_PROFILE_DEV_DEBUG": "0", "CARGO_PROFILE_TEST_DEBUG": "0", "CARGO_PROFILE_RELEASE_DEBUG": "0"}

# The baseline of all checks of upgrades.
LAST_RELEASE = "1fff404f2bac921dc91ae1b1f451d0984c700fea"


def set_build_environment() -> None:
    """Gives all checks the same settings of cargo, so that each reuses what the others have built."""
    # The workspace's own flags are in .cargo/config.toml, and these variables would replace them.
    for name in ("RUSTFLAGS", "RUSTDOCFLAGS", "CARGO_ENCODED_RUSTFLAGS", "CARGO_ENCODED_RUSTDOCFLAGS", "CARGO_BUILD_RUSTFLAGS"):
        os.environ.pop(name, None)
    os.environ.update(CARGO_TARGET_DIR=str(TARGET), CARGO_TERM_COLOR="never")
    # CI builds only once. Elsewhere the checks share the incremental build of `cargo test`.
    if os.environ.get("CI") == "true":
        os.environ.setdefault("CARGO_INCREMENTAL", "0")


def workspace_version(tree: Path = ROOT) -> str:
    return str(tomllib.loads((tree / "Cargo.toml").read_text(encoding="utf-8"))["workspace"]["package"]["version"])


def files(*patterns: str) -> list[str]:
    """The files of the working tree that git does not ignore, by their paths from the root."""
    names = output("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *patterns, cwd=ROOT).split("\0")
    return sorted({name for name in names if (ROOT / name).is_file()})


def export_commit(commit: str, folder: Path) -> None:
    """Unpacks the files of a commit. A shallow clone that lacks the commit fetches it first."""
    if not succeeds("git", "cat-file", "-e", f"{commit}^{{commit}}", cwd=ROOT):
        is_shallow = output("git", "rev-parse", "--is-shallow-repository", cwd=ROOT) == "true"
        if not is_shallow or not succeeds("git", "fetch", "--quiet", "--depth", "1", "origin", commit, cwd=ROOT):
            raise Failed(f"commit {commit} is not in this clone and cannot be fetched: use a clone with the whole history")
    folder.mkdir(parents=True, exist_ok=True)
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
