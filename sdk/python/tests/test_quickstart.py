"""Runs the blocks of docs/learning/python.md in the project of *Getting started*, outside the checkout and without cargo."""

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
INSTALL, TEST, CHAOS = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)
GETTING_STARTED = (ROOT / "docs/learning/getting-started.md").read_text()
[CREATE] = re.findall(r"^.* pip wheel [^`]*", GETTING_STARTED, re.MULTILINE)
[DEV] = re.findall(r"^funk dev .*uvicorn.*", GETTING_STARTED.replace(" --console 8090", ""), re.MULTILINE)
[SHOP] = re.findall(r"```python\n(.*?)```", GETTING_STARTED, re.DOTALL)
FILES = {"shop.py": SHOP, **dict(re.findall(r"```python\n# (\S+)\n(.*?)```", PAGE, re.DOTALL))}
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
        run(f"export PYTHONDONTWRITEBYTECODE=1\n{CREATE}{INSTALL}", clone)
        yield Path(scratch, "shop")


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


def test_a_cart_survives_a_restart(project: Path) -> None:
    for cart in ('{"items":["figs"]}', '{"items":["figs","figs"]}'):
        with shell(ACTIVATE + DEV, project) as dev:
            try:
                output = ""
                while not (ready := re.search(r'"url":"(.*?)"', output)):
                    assert dev.stdout and (line := dev.stdout.readline()), output
                    output += line
                assert run(f"curl --silent --noproxy '*' -d figs {ready[1]}/carts/ann", project) == cart
            finally:
                dev.terminate()
                dev.communicate()


def test_the_shop_passes_its_test(project: Path) -> None:
    assert "1 passed" in run(ACTIVATE + TEST, project)


@pytest.mark.long
def test_the_shop_passes_its_test_under_chaos(project: Path) -> None:
    output = run(ACTIVATE + CHAOS, project)
    assert "1 passed" in output and output.count('"kill"') >= 3


@pytest.mark.long
def test_only_chaos_catches_a_cart_in_memory(project: Path) -> None:
    (project / "shop.py").write_text(SHOP.replace("cart.items.append(item)", "items.append(item); cart = Cart(items=items)") + "items = []\n")
    assert "1 passed" in run(ACTIVATE + TEST, project)
    assert re.search(r"assert \d+ == \d+", run(ACTIVATE + CHAOS, project, status=1))
