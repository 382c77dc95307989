"""Checks that every deliberate fault of each crate is caught by what .ci/mutants.txt names.

Each check must pass without the fault and fail with it. If a seed no longer shows its fault, other seeds are searched.
"""

import functools
import json
import os
import re
import subprocess
import sys
import time
import tomllib
from collections.abc import Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from .arguments import parser_of
from .project import ROOT, TARGET, files

TABLE = ROOT / ".ci/mutants.txt"
# The files that declare the faults which the simulator has, and all such files.
SIMULATED = ["core/src/testing/mutants.rs", "http/src/mutants.rs", "state/src/mutants.rs"]
DECLARATIONS = [*SIMULATED, "proxy/src/mutants.rs"]
SIM = TARGET / "mutants/debug/sim"
# What follows each kind of check in the table.
ARGUMENTS = {"engine": r"\d+", "swarm": r"\d+", "entities": r"\d+", "scenario": r"\S+", "rule": r"\w+", "test": r"[\w-]+/[\w-]+ [\w:]+"}
# Seeds to search when the one in the table no longer shows the fault.
SEARCH_SEEDS = {"engine": 20_000, "swarm": 1_000, "entities": 300}
# A check that hangs has not caught anything.
CHECK_TIMEOUT_SECONDS = 600
SEARCH_TIMEOUT_SECONDS = 3_600

# Each test program and its folder, by PACKAGE/TARGET.
Programs = dict[str, tuple[str, Path]]
Completed = subprocess.CompletedProcess[str]


class Failure(Exception):
    """The fault is not shown to be caught."""


class Row(NamedTuple):
    fault: str
    kind: str
    argument: str

    def __str__(self) -> str:
        return f"{self.fault:<34} {self.kind:<8} {self.argument}"

    def test(self) -> tuple[str, str] | None:
        """The test program, as PACKAGE/TARGET, and the name of the test; None if the simulator's program is the check."""
        if self.kind == "rule":
            return "funk-sim-tests/lib", f"rules::tests::{self.argument}"
        target, _, name = self.argument.partition(" ")
        return (target, name) if self.kind == "test" else None


def find_in(sources: Iterable[str], pattern: str) -> list[str]:
    return re.findall(pattern, "".join((ROOT / source).read_text(encoding="utf-8") for source in sources), re.MULTILINE)


def declared(sources: Iterable[str]) -> list[str]:
    return find_in(sources, r'^\s*\w+\s*=\s*"([^"]+)",')


def read_table() -> dict[str, Row]:
    """The rows by fault. Exits unless there is exactly one for each fault, and each test that a row names exists."""
    faults = declared(DECLARATIONS)
    functions = set(find_in(files("*.rs"), r"fn (\w+)"))
    rows: dict[str, Row] = {}
    problems: list[str] = []
    for number, line in enumerate(TABLE.read_text().splitlines(), 1):
        if not (words := line.partition("#")[0].split()):
            continue
        row = Row(words[0], "".join(words[1:2]), " ".join(words[2:]))
        if row.kind not in ARGUMENTS or not re.fullmatch(ARGUMENTS[row.kind], row.argument):
            problems.append(f"line {number} has none of the forms that the top of the file lists")
        elif row.fault in rows:
            problems.append(f"line {number} repeats {row.fault}")
        elif row.fault not in faults:
            problems.append(f"line {number}: no crate declares the fault {row.fault}")
        elif (test := row.test()) and test[1].rpartition("::")[2] not in functions:
            problems.append(f"line {number}: there is no test {test[1]}; name the test that catches {row.fault}")
        rows[row.fault] = row
    problems += [f"add a line that says what catches {fault}" for fault in faults if fault not in rows]
    if problems or not rows:
        sys.exit("\n".join(f".ci/mutants.txt: {problem}" for problem in problems or ["it is empty"]))
    return rows


def build(targets: Iterable[str]) -> Programs:
    """Builds these test programs with the faults. For an integration test, Cargo also builds the programs of its package."""
    command = ["cargo", "test", "--quiet", "--locked", "--no-run", "--message-format=json-render-diagnostics"]
    command += ["--lib" if target == "lib" else f"--test={target}" for target in sorted(targets)]
    environment = os.environ | {
        "RUSTC_WORKSPACE_WRAPPER": str(ROOT / ".ci/rustc-with-mutants"),
        # Shares the dependencies with the ordinary build, but does not replace its programs.
        "CARGO_BUILD_BUILD_DIR": str(TARGET),
        "CARGO_TARGET_DIR": str(TARGET / "mutants"),
    }
    built = subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    if built.returncode != 0:
        sys.exit("the build with deliberate faults failed")
    programs: Programs = {}
    for message in map(json.loads, built.stdout.splitlines()):
        if message.get("executable") and message["profile"]["test"]:
            manifest = Path(message["manifest_path"])
            package = re.findall(r'^name = "(.+)"', manifest.read_text(), re.MULTILINE)[0]
            target = "lib" if message["target"]["kind"] == ["lib"] else message["target"]["name"]
            # A test looks for `funk` and the examples above its own folder, and must find those with the faults.
            program = SIM.parent / "deps" / Path(message["executable"]).name
            program.parent.mkdir(exist_ok=True)
            program.unlink(missing_ok=True)
            program.hardlink_to(message["executable"])
            programs[f"{package}/{target}"] = (str(program), manifest.parent)
    return programs


@functools.cache
def run(*command: str | Path, fault: str | None = None, folder: Path = ROOT, timeout: int = CHECK_TIMEOUT_SECONDS) -> Completed:
    """Cached, because several faults may share a check, which needs to pass without them only once."""
    # With CI=true a test that cannot run here fails, and is not taken for one that passes.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("FUNK_")} | {"CI": "true"}
    # Cargo would set these for a test, among them the seed of property tests.
    environment |= tomllib.loads((ROOT / ".cargo/config.toml").read_text(encoding="utf-8"))["env"]
    if fault:
        environment["FUNK_MUTANT"] = fault
    try:
        return subprocess.run(
            command, cwd=folder, env=environment, capture_output=True, text=True, errors="replace", timeout=timeout, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise Failure(error) from None


def unexpected(what: str, ran: Completed) -> Failure:
    lines = (ran.stdout + ran.stderr).splitlines()[-20:]
    return Failure("\n    ".join([f"{what} (exit status {ran.returncode}):", *lines]))


def test_catches(fault: str, target: str, name: str, programs: Programs) -> bool:
    if target not in programs:
        raise Failure(f"there is no test program {target}; there are {', '.join(sorted(programs))}")
    program, folder = programs[target]
    listed = re.findall(r"^(.+): test$", run(program, "--list", folder=folder).stdout, re.MULTILINE)
    matches = [test for test in listed if f"::{test}".endswith(f"::{name}")]
    if len(matches) != 1:
        raise Failure(f"{len(matches)} tests of {target} have this name; exactly one must")
    ran = run(program, "--include-ignored", "--exact", matches[0], folder=folder)
    if "test result: ok. 1 passed" not in ran.stdout:
        raise unexpected("the test does not pass without the fault", ran)
    ran = run(program, "--include-ignored", "--exact", matches[0], fault=fault, folder=folder)
    if ran.returncode != 0 and "test result: FAILED. 0 passed; 1 failed" not in ran.stdout:
        raise unexpected("the test program ended without a result", ran)
    return ran.returncode != 0


def simulation_catches(row: Row) -> bool:
    replay = {"engine": ["engine", "replay"], "swarm": ["replay"]}.get(row.kind, ["replay", f"--{row.kind}"])
    command = [str(SIM), *replay, row.argument, "--quiet"]
    if (ran := run(*command)).returncode != 0:
        raise unexpected("the simulation does not pass without the fault", ran)
    ran = run(*command, "--mutant", row.fault)
    # A violation is printed to standard output; other errors are not.
    if ran.returncode not in (0, 1) or not ran.stdout:
        raise unexpected("the simulator ended without a result", ran)
    return ran.returncode == 1


def catches(row: Row, programs: Programs) -> bool:
    test = row.test()
    return test_catches(row.fault, *test, programs) if test else simulation_catches(row)


def search(row: Row) -> Row:
    """Another row for a fault whose seed no longer shows it. Any change of the protocol or a simulator can do that."""
    seeds = [f"--{kind}={count if kind == row.kind else 0}" for kind, count in SEARCH_SEEDS.items()]
    ran = run(SIM, "mutants", "--only", row.fault, *seeds, "--no-scenarios", "--json", timeout=SEARCH_TIMEOUT_SECONDS)
    if ran.returncode != 0:
        raise unexpected(f"none of {SEARCH_SEEDS[row.kind]} seeds shows the fault", ran)
    caught = json.loads(ran.stdout)["caught"]
    if caught["seed"] is None:
        return Row(row.fault, "rule", caught["by"])
    return Row(row.fault, caught["by"], str(caught["seed"]))


def check(row: Row, programs: Programs) -> Row | None:
    """The row that catches the fault, or None. Prints the result."""
    start = time.monotonic()
    try:
        found = row
        if row.kind in SEARCH_SEEDS and not catches(row, programs):
            found = search(row)
        if not catches(found, programs):
            raise Failure("it passes with the fault")
    except Failure as failure:
        print(f"FAILED {row}: {failure}\n", end="", flush=True)
        return None
    moved = "" if found == row else f", no longer {row.kind} {row.argument}"
    print(f"caught {found} ({time.monotonic() - start:.1f} s{moved})\n", end="", flush=True)
    return found


def check_absent(programs: Iterable[Path], faults: Collection[str]) -> None:
    """The ordinary programs contain no deliberate fault. The faulty simulator shows that this search would find one."""

    def contains_faults(program: Path) -> bool:
        content = program.read_bytes()
        return b"FUNK_MUTANT" in content or all(fault.encode() in content for fault in faults)

    if not contains_faults(SIM):
        sys.exit(f"{SIM} was built without the deliberate faults")
    for program in filter(contains_faults, programs):
        sys.exit(f"{program} contains deliberate faults: keep them behind `cfg(funk_mutants)`")


def run_test(target: str, name: str) -> None:
    """Runs a test that exists only in the build with the faults."""
    program, folder = build([target.split("/")[1]])[target]
    ran = run(program, "--include-ignored", "--nocapture", "--exact", name, folder=folder)
    print(ran.stdout + ran.stderr, end="")
    if "test result: ok. 1 passed" not in ran.stdout:
        sys.exit(f"{target} has no test {name} that passes")


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("faults", nargs="*", metavar="FAULT", help="check only these (default: all)")
    parser.add_argument("--check-table", action="store_true", help="only check that each fault has a line, and that its test exists; builds nothing")
    parser.add_argument("--build-program", action="store_true", help="only build target/mutants/debug/funk, which has the faults")
    parser.add_argument("--test", nargs=2, metavar=("PACKAGE/TARGET", "NAME"), help="only run this test, which switches faults on itself")
    parser.add_argument("--update", action="store_true", help="write seeds that had to be searched into the table")
    parser.add_argument("--absent-from", action="append", default=[], type=Path, metavar="PROGRAM", help="must contain no fault")
    arguments = parser.parse_args()
    if arguments.build_program:
        build(["many_shards"])
        return
    if arguments.test:
        run_test(*arguments.test)
        return
    table = read_table()
    if arguments.check_table:
        print(f"{len(table)} deliberate faults")
        return
    if unknown := [fault for fault in arguments.faults if fault not in table]:
        parser.error(f".ci/mutants.txt has no fault {', '.join(unknown)}")
    rows = [table[fault] for fault in arguments.faults or table]
    # `simulations` brings `sim`.
    programs = build({"simulations"} | {test[0].split("/")[1] for row in rows if (test := row.test())})
    check_absent(arguments.absent_from, declared(SIMULATED))
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        caught = [row for row in pool.map(lambda row: check(row, programs), rows) if row]
    if moved := {row.fault: str(row) for row in caught if row != table[row.fault]}:
        if arguments.update:
            lines = TABLE.read_text().splitlines()
            TABLE.write_text("".join(moved.get(line.partition(" ")[0], line) + "\n" for line in lines))
        else:
            print("These lines for .ci/mutants.txt save the search next time (--update writes them):", *moved.values(), sep="\n")
    print(f"{len(caught)} of {len(rows)} deliberate faults were caught")
    sys.exit(len(caught) != len(rows))


if __name__ == "__main__":
    main()
