"""Runs the blocks of docs/learning/python.md in a clean project, outside the checkout and without cargo."""

import os
import re
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from funk_cluster.testing import program

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/learning/python.md").read_text().partition("## Getting the entity")[0]
INSTALL, DEV, CURL, TEST, CHAOS = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)
# The page sends its reader to Getting started for the wheel.
[BUILD_WHEEL] = re.findall(r"^.* pip wheel .*", (ROOT / "docs/learning/getting-started.md").read_text(), re.MULTILINE)
FILES = dict(re.findall(r"```python\n# (\S+)\n(.*?)```", PAGE, re.DOTALL))
ACTIVATE = ". .venv/bin/activate\n"

pytestmark = pytest.mark.timeout(900)


def shell(script: str, folder: Path) -> subprocess.Popen[str]:
    """The page's port may be taken, so this picks a free one."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("FUNK_", "PYTHON", "PYTEST_", "VIRTUAL_ENV"))}
    environment["PATH"] = str(folder.parent / "bin")
    command = ["sh", "-ec", script.replace("funk dev", "exec funk dev --http 127.0.0.1:0 --json")]
    return subprocess.Popen(command, cwd=folder, env=environment, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


def run(script: str, folder: Path, status: int = 0) -> str:
    with shell(script, folder) as process:
        try:
            output, _ = process.communicate()
        finally:
            process.kill()
    assert process.returncode == status, output
    return output


@pytest.fixture(scope="module")
def installed() -> Iterator[Path]:
    with TemporaryDirectory() as scratch:
        clone, tools = Path(scratch, "funk"), Path(scratch, "bin")
        tools.mkdir()
        for name in ("sh", "mkdir", "uname", "curl"):
            (tools / name).symlink_to(shutil.which(name) or pytest.fail(f"install {name}"))
        (tools / "python3").write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
        (tools / "python3").chmod(0o755)
        (clone / "target/debug").mkdir(parents=True)
        (clone / "target/debug/funk").symlink_to(program())
        (clone / "sdk").symlink_to(ROOT / "sdk")
        run(f"export PYTHONDONTWRITEBYTECODE=1\n{BUILD_WHEEL}", clone)
        run(f"cd ..\n{INSTALL}", clone)
        yield Path(scratch, "counter")


@pytest.fixture
def project(installed: Path) -> Path:
    for name, text in FILES.items():
        (installed / name).write_text(text)
    return installed


def test_the_wheel_has_a_true_tag_and_the_licences(installed: Path) -> None:
    [wheel] = (installed.parent / "funk-packages").iterdir()
    versions = subprocess.check_output(["readelf", "--version-info", program()], text=True)
    glibc = max(map(int, re.findall(r"GLIBC_2\.(\d+)", versions)))
    assert wheel.name.endswith(f"-py3-none-manylinux_2_{glibc}_{os.uname().machine}.whl")
    with zipfile.ZipFile(wheel) as archive:
        assert "funk_cluster/py.typed" in archive.namelist()
        licences = {Path(name).name: archive.read(name) for name in archive.namelist() if "/licenses/" in name}
    assert licences == {path.name: path.read_bytes() for path in ROOT.glob("LICENSE-*")}


def test_a_count_survives_a_restart(project: Path) -> None:
    assert len(FILES["counter.py"].splitlines()) <= 15
    for count in ("1", "2"):
        with shell(ACTIVATE + DEV, project) as dev:
            try:
                output = ""
                while not (ready := re.search(r'"url":"(.*?)"', output)):
                    assert dev.stdout and (line := dev.stdout.readline()), output
                    output += line
                assert run(CURL.replace("http://127.0.0.1:8080", f"--silent --noproxy '*' {ready[1]}"), project) == count
            finally:
                dev.terminate()
                dev.communicate()


def test_the_counter_passes_its_test(project: Path) -> None:
    assert "1 passed" in run(ACTIVATE + TEST, project)


@pytest.mark.long
def test_the_counter_passes_its_test_under_chaos(project: Path) -> None:
    output = run(ACTIVATE + CHAOS, project)
    assert "1 passed" in output and output.count('"kill"') >= 3


@pytest.mark.long
def test_only_chaos_catches_a_counter_in_memory(project: Path) -> None:
    source = FILES["counter.py"].replace("await counter.get()", "counts.get(counter.key, 0)")
    (project / "counter.py").write_text(source.replace("counter.set(count)", "counts[counter.key] = count") + "counts = {}\n")
    assert "1 passed" in run(ACTIVATE + TEST, project)
    assert re.search(r"assert \d+ == \d+", run(ACTIVATE + CHAOS, project, status=1))
