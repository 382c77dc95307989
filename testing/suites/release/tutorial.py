"""The tutorial's crate, set up as its page says."""

import json
import re
import resource
import shutil
from pathlib import Path

from ..commands import Failed, Variables, attempt, expect, output, run
from ..folders import write_files
from ..project import ROOT
from ..site.blocks import block_beginning, blocks

PAGE = ROOT / "docs/learning/tutorial.md"
WARNING = re.compile("^warning: funk-sim is not optimised", re.MULTILINE)


def write_crate(crate: Path, dev_dependencies: str = "") -> None:
    """Writes the crate without a lock file. `dev_dependencies` has further lines for that table."""
    dependencies = block_beginning(PAGE, "[dependencies]").replace("../funk/", f"{ROOT}/").replace('"testing"', '"simulation"')
    dependencies = dependencies.replace("[dev-dependencies]\n", f"[dev-dependencies]\n{dev_dependencies}")
    manifest = f'[package]\nname = "seats"\nedition = "2024"\n\n[workspace]\n\n{dependencies}{block_beginning(PAGE, "[profile.test]")}'
    write_files(crate, {"Cargo.toml": manifest, ".cargo/config.toml": block_beginning(PAGE, "[build]"), "src/main.rs": "".join(blocks(PAGE, "rust"))})


def build_tests(crate: Path) -> dict[str, Path]:
    """Builds the crate's test programs, and returns them by name."""
    # This prints the compiler's errors, which the JSON of the second command would bury.
    run("cargo", "test", "--quiet", "--no-run", cwd=crate)
    said = output("cargo", "test", "--quiet", "--no-run", "--message-format", "json-render-diagnostics", cwd=crate)
    messages = map(json.loads, said.splitlines())
    return {each["target"]["name"]: Path(each["executable"]) for each in messages if each.get("executable") and each["profile"]["test"]}


def run_tests(crate: Path, *flags: str, variables: Variables | None = None) -> str:
    """Prints and returns the output of `cargo test`, which must pass."""
    status, said = attempt("cargo", "test", "--quiet", *flags, cwd=crate, env=variables)
    print(said, end="")
    expect(status == 0, "the tutorial's tests have failed")
    return said


def processor_seconds() -> float:
    """The processor time of all child processes that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def print_speed(crate: Path) -> None:
    """Prints the speed of the simulation. It is not judged, because it depends on the machine."""
    program = build_tests(crate)["seats"]
    before = processor_seconds()
    status, said = attempt(program, "--nocapture", "despite_faults", cwd=crate, env={"FUNK_SIM_SEEDS": "0..20"})
    took = processor_seconds() - before
    figures = re.findall(r"([\d.]+) s simulated$", said, re.MULTILINE)
    if status != 0 or not figures or not (simulated := float(figures[-1])):
        raise Failed(f"the tutorial's simulation has failed, or has not said how long it has simulated:\n{said}")
    print(f"the tutorial simulates {simulated / took:.1f} s in a second of processor time ({simulated:.0f} s in {took:.1f} s)")


def check(place: Path) -> None:
    """Checks the tutorial's tests, the speed of its simulation, and the warning without its profile."""
    crate = place / "seats"
    write_crate(crate)
    shutil.copy(ROOT / "Cargo.lock", crate)
    said = run_tests(crate)
    expect(re.search(r"^test result: ok\. 2 passed", said, re.MULTILINE), "the tutorial must have two tests")
    expect(not WARNING.search(said), "the simulator warns despite the tutorial's profile")
    print_speed(crate)
    said = run_tests(crate, "--config", "profile.test.package.funk-sim.opt-level=0", variables={"FUNK_SIM_SEEDS": "0..2"})
    expect(len(WARNING.findall(said)) == 1, "an unoptimised simulator must warn exactly once")
