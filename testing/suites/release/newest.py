"""Runs simulations in a project outside the workspace, with the newest versions of all dependencies that the manifests allow.

The project is the tutorial's crate without a lock file, as a new user has it. Besides the tutorial's tests it gets those of funk-cluster
that show that a wrong program does not pass. Each test runs in a process of its own, so that an abort fails only that test.
"""

import re
import signal
import subprocess
import tomllib
from pathlib import Path

from ..arguments import parser_of
from ..commands import expect, output, run
from ..folders import scratch_folder, write_files
from ..project import ROOT, TARGET
from . import tutorial, users

TESTS = ROOT / "cluster/tests/cluster"
# The tests of false passes, and the modules that they use. The other modules need the workspace's unpublished crates, or take long.
MODULES = ("aimed_faults", "panics", "service_verdicts", "simulation", "verdicts")
# The manual's service on the core, with its planted bugs.
SERVICE = "cluster/examples/invoices/main.rs"
# These modules use crates that funk-cluster depends on, but that the tutorial does not name.
DEV_DEPENDENCIES = """\
futures-util = { version = "0.3", default-features = false }
http-body-util = "0.1"
tower = { version = "0.5", features = ["util"] }
tracing = { version = "0.1", default-features = false }
"""
REPORTED = ("tokio", "axum", "turmoil")
# Only a hang takes this long.
TIMEOUT_SECONDS = 900


def write_project(crate: Path) -> None:
    tutorial.write_crate(crate, DEV_DEPENDENCIES)
    modules = "".join(f'#[path = "{TESTS / module}.rs"]\nmod {module};\n' for module in MODULES)
    modules += f'#[path = "{ROOT / SERVICE}"]\nmod invoices;\n'
    # Some items of these modules serve only the modules that are left out.
    write_files(crate, {"tests/false_passes.rs": f"#![allow(dead_code)]\n{modules}"})


def resolve(crate: Path) -> str:
    """Lets cargo choose the versions. Returns those of the crates that a simulation depends on most."""
    run("cargo", "generate-lockfile", "--quiet", cwd=crate)
    packages = tomllib.loads((crate / "Cargo.lock").read_text())["package"]
    return ", ".join(f"{name} {package['version']}" for name in REPORTED for package in packages if package["name"] == name)


def failure_of(program: Path, test: str, crate: Path) -> str | None:
    """Runs one test. If it does not pass, this prints its output, and returns how it has ended."""
    # An abort would lose output that the harness has captured.
    command = [str(program), "--exact", test, "--include-ignored", "--nocapture"]
    try:
        ran = subprocess.run(command, cwd=crate, capture_output=True, timeout=TIMEOUT_SECONDS, check=False)
    except subprocess.TimeoutExpired:
        return f"did not end within {TIMEOUT_SECONDS} s"
    if ran.returncode == 0 and b"test result: ok. 1 passed" in ran.stdout:
        return None
    print((ran.stdout + ran.stderr).decode(errors="replace"))
    return f"ended its process with {signal.Signals(-ran.returncode).name}" if ran.returncode < 0 else f"failed with status {ran.returncode}"


def main() -> None:
    parser_of(__doc__).parse_args()
    passed, failures = 0, []
    with scratch_folder() as crate:
        users.prepare(crate, TARGET / "newest")
        write_project(crate)
        versions = resolve(crate)
        print(f"the project has {versions}")
        for name, program in sorted(tutorial.build_tests(crate).items()):
            tests = re.findall(r"^(.+): test$", output(program, "--list", "--skip", "::long_"), re.MULTILINE)
            expect(tests, f"the program {name} has no test")
            for test in tests:
                if failure := failure_of(program, test, crate):
                    failures.append(f"{test} {failure}")
                else:
                    passed += 1
                print(f"test {test} ... {'FAILED' if failure else 'ok'}", flush=True)
    print(f"{passed} passed, {len(failures)} failed")
    expect(not failures, "\n    ".join([f"with {versions}:", *failures]))
    expect(passed, "no test has run")


if __name__ == "__main__":
    main()
