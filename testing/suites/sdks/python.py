"""Checks the Python SDK with a built program. Without a PART it runs all but the last three:

  install      only installs the packages
  types        the types and the planted mistakes, with mypy and pyright
  tests        FastAPI, Flask and Django behind the real proxy, and LangGraph's conformance suite
  workflows    the scenarios of testing/suites/programs/workflow_scenarios.py, with a crash at each commit
  quickstart   builds the wheel, and follows docs/learning/python.md in a clean project, up to its chaos run
  examples     that chaos run, also with a cart in memory; the examples under chaos (shop, room and search on both stores);
               200 turns of LangGraph
  versions     values, releases, calls and frameworks on the oldest and the newest supported Python
  pods         the shop with the flags, users and mounts of the manifests; it needs root
  total-loss   the same shop through a total loss, with the commands of the manifests; it needs root

Different parts can run at the same time. The random choices of `tests` have a fixed seed, which FUNK_FIRST_SEED replaces.
"""

import os
from pathlib import Path

from ..commands import Argument, run
from ..folders import remove
from ..project import ROOT, TARGET, TOOL
from ..tools import conda_environment, provide, python_packages
from .options import Options, Part, parse

TOOLS = TARGET / "sdk-python"
TESTS = "sdk/python/tests"
BEHAVIOURS, TRACES = "testing/suites/behaviours/programs", "testing/suites/traces/programs"
# The oldest and the newest supported Python, and the tests that depend on the version most.
VERSIONS = ("python3.11", "python3.15")
TESTS_OF_VERSIONS = ("annotations", "calls", "dropped", "frameworks", "releases", "routes", "tries", "values")
EXAMPLES = ("chat", "agent", "shop", "room", "search")
EXAMPLES_ON_POSTGRESQL = ("shop", "room", "search")
# Only the quick start installs the SDK. Everything else imports it from the checkout, which must stay free of bytecode.
IMPORT_VARIABLES = {"PYTHONPATH": str(ROOT / "sdk/python/src"), "PYTHONPYCACHEPREFIX": str(TOOLS / "bytecode")}


def install() -> Path:
    """Installs the packages of the tests. Returns the folder of their programs."""
    return python_packages(ROOT / TESTS, TOOLS / "python")


def prepare(options: Options) -> None:
    """Installs what all parts need, and sets the variables of their commands."""
    provide("curl", "readelf")
    pytest_flags = "--quiet -p no:cacheprovider -p pytest_timeout -p funk_cluster.pytest_plugin"
    os.environ.update(
        IMPORT_VARIABLES,
        FUNK_PROGRAM=str(options.funk),
        HYPOTHESIS_STORAGE_DIRECTORY=str(TOOLS / "hypothesis"),
        PATH=f"{install()}{os.pathsep}{os.environ['PATH']}",
        # Compiling only the modules that are imported saves half of the time of the quick start's installation.
        PIP_COMPILE="false",
        PYTEST_ADDOPTS=f"{pytest_flags} {os.environ.get('PYTEST_ADDOPTS', '')}",
        PYTEST_DISABLE_PLUGIN_AUTOLOAD="1",
    )
    for name in ("FUNK_URL", "FUNK_CONSOLE", "PYTHONDONTWRITEBYTECODE"):
        os.environ.pop(name, None)


def types(_: Options) -> None:
    sources = ["sdk/python/src", TESTS, "sdk/python/hatch_build.py", *(f"examples/python/{example}" for example in (*EXAMPLES, "mail"))]
    run("mypy", "--config-file", "sdk/python/pyproject.toml", "--cache-dir", TOOLS / "mypy", *sources, cwd=ROOT)
    # These scripts import each other, although their folder is inside a package.
    bases = {"MYPYPATH": os.pathsep.join(["sdk/python/src", BEHAVIOURS])}
    run("mypy", "--config-file", "sdk/python/pyproject.toml", "--cache-dir", TOOLS / "mypy", "--explicit-package-bases", BEHAVIOURS, TRACES, cwd=ROOT, env=bases)
    # Without Node and this variable, pyright would download Node, and look for a newer version of itself.
    provide("node")
    run("pyright", "--project", "sdk/python", cwd=ROOT, env={"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"})


def tests(_: Options) -> None:
    run("pytest", "-m", "not long", "--ignore", f"{TESTS}/test_quickstart.py", TESTS, cwd=ROOT)


def versions(_: Options) -> None:
    for python in VERSIONS:
        programs = python_packages(ROOT / TESTS, TOOLS / python, str(conda_environment(python) / "bin/python"))
        files = [f"{TESTS}/test_{name}.py" for name in TESTS_OF_VERSIONS]
        run(programs / "pytest", "-m", "not long", *files, cwd=ROOT, env={"PATH": f"{programs}{os.pathsep}{os.environ['PATH']}"})


def workflows(options: Options) -> None:
    run(*TOOL, "programs.workflows", *options.workflow_flags(), "python3", f"{TESTS}/apps/workflows.py", cwd=ROOT)


def quickstart(options: Options) -> None:
    run("pytest", *([] if options.chaos else ["-m", "not long"]), f"{TESTS}/test_quickstart.py", cwd=ROOT)


def uvicorn(example: str) -> list[str]:
    return ["uvicorn", f"{example}:app", "--port", "{port}", "--log-level", "warning"]


def run_under_chaos(funk: Path, example: str, *wrapper: Argument) -> None:
    data = TOOLS / "data"
    remove(data)
    flags = ["--http", "127.0.0.1:0", "--data-dir", str(data), "--chaos", "--test", "pytest --timeout 600"]
    variables = {"FUNK_FEED": "64"} if example == "search" else {}
    run(*wrapper, funk, "dev", *flags, "--", *uvicorn(example), cwd=ROOT / "examples/python" / example, env=variables)


def examples(options: Options) -> None:
    run("pytest", "-m", "long", TESTS, cwd=ROOT)
    for example in EXAMPLES:
        run("pytest", "--timeout", "600", cwd=ROOT / "examples/python" / example)
        run_under_chaos(options.funk, example)
    provide("postgresql")
    for example in EXAMPLES_ON_POSTGRESQL:
        run_under_chaos(options.funk, example, *TOOL, "programs.with_postgresql")


def run_pods(funk: Path, language: str, command: list[str], cwd: Path, mounted: Path) -> None:
    """Runs the shop of either SDK in pods, whose containers see the folder `mounted`."""
    provide("ip")
    # The packages of the tests include PyYAML, which reads the manifests.
    run(install() / "python3", ROOT / ".ci/tool", "programs.pods", funk, language, *command, cwd=cwd, env={"CARGO_TARGET_DIR": mounted})


def pods(options: Options) -> None:
    run_pods(options.funk, "python", uvicorn("shop"), cwd=ROOT / "examples/python/shop", mounted=TOOLS)


def total_loss(options: Options) -> None:
    run(install() / "python3", ROOT / ".ci/tool", "programs.total_loss", options.funk, cwd=ROOT / "examples/python/shop", env={"CARGO_TARGET_DIR": TOOLS})


PARTS: dict[str, Part] = {
    "install": lambda _: install(),
    "types": types,
    "tests": tests,
    "workflows": workflows,
    "quickstart": quickstart,
    "examples": examples,
    "versions": versions,
    "pods": pods,
    "total-loss": total_loss,
}


def main() -> None:
    options, parts = parse(__doc__, PARTS, default=["types", "tests", "workflows", "quickstart", "examples"])
    prepare(options)
    for part in parts:
        PARTS[part](options)


if __name__ == "__main__":
    main()
