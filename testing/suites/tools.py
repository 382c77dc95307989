"""Installs the tools that checks need. Checks run side by side, so each installation holds a lock."""

import fcntl
import glob
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .commands import Failed, expect, output, run, succeeds
from .project import TARGET

# The Debian package of each program.
DEBIAN = {
    "aarch64-linux-gnu-gcc": "gcc-aarch64-linux-gnu",
    "chromium": "chromium",
    "curl": "curl",
    "dash": "dash",
    "fish": "fish",
    "ip": "iproute2",
    "nft": "nftables",
    "nginx": "nginx-light",
    "node": "nodejs",
    "npm": "npm",
    "perf": "linux-perf",
    "pgbouncer": "pgbouncer",
    "prometheus": "prometheus",
    "promtool": "prometheus",
    "qemu-aarch64": "qemu-user",
    "readelf": "binutils",
    "shellcheck": "shellcheck",
    "systemd-analyze": "systemd",
    "tc": "iproute2",
    "wrk": "wrk",
    "zsh": "zsh",
}
# Programs of which Debian has no package: that of conda-forge, and the program's own page.
CONDA = {
    "actionlint": ("actionlint", "https://github.com/rhysd/actionlint"),
    "cargo-deny": ("cargo-deny", "https://github.com/EmbarkStudios/cargo-deny"),
    "mdbook": ("mdbook=0.5.2", "https://github.com/rust-lang/mdBook"),
    "node20.5": ("nodejs=20.5", "https://nodejs.org"),
    "node26": ("nodejs=26", "https://nodejs.org"),
    "python3.11": ("python=3.11", "https://www.python.org"),
    "python3.15": ("python=3.15", "https://www.python.org"),
    "minio": ("minio-server", "https://github.com/minio/minio"),
}


@contextmanager
def locked(name: str, notice: str | None = None) -> Iterator[None]:
    """Waits until no other check holds the lock of this name. If it has to wait, it prints the notice."""
    folder = TARGET / "locks"
    folder.mkdir(parents=True, exist_ok=True)
    with open(folder / name.replace("/", "-"), "w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if notice:
                print(notice, file=sys.stderr)
            fcntl.flock(file, fcntl.LOCK_EX)
        yield


def _extend_path(folder: Path) -> None:
    if str(folder) not in os.environ["PATH"].split(os.pathsep):
        os.environ["PATH"] += f"{os.pathsep}{folder}"


def install_package(package: str) -> None:
    """Installs a Debian package where that is possible. The caller checks the result."""
    if shutil.which("apt-get") and os.getuid() == 0:
        install = ["apt-get", "install", "--yes", "--quiet", "--no-install-recommends", "-o", "DPkg::Lock::Timeout=600", package]
        with locked("apt"):
            try:
                output("apt-get", "update", "--quiet")
                output(*install, env={"DEBIAN_FRONTEND": "noninteractive"})
            except Failed as failure:
                print(failure, file=sys.stderr)


def _provide_from_debian(program: str) -> None:
    _extend_path(Path("/usr/sbin"))
    if not shutil.which(program):
        install_package(DEBIAN[program])
    expect(shutil.which(program), f"{program} is missing: install the package {DEBIAN[program]}")


def conda_environment(name: str) -> Path:
    """Installs a package of conda-forge without changing the PATH. Returns its prefix."""
    package, page = CONDA[name]
    with locked("conda"):
        if not (TARGET / name / "bin").is_dir():
            expect(shutil.which("micromamba"), f"{name} is missing: install it from {page} into {TARGET / name}, or install micromamba")
            run("micromamba", "create", "--yes", "--quiet", "--prefix", TARGET / name, "--channel", "conda-forge", package)
    return TARGET / name


def _provide_from_conda(program: str) -> None:
    _, page = CONDA[program]
    _extend_path(TARGET / program / "bin")
    if not shutil.which(program):
        conda_environment(program)
    expect(shutil.which(program), f"{program} is missing: install it from {page}")


def _provide_postgresql() -> None:
    def is_installed() -> bool:
        return bool(shutil.which("initdb") or glob.glob("/usr/lib/postgresql/*/bin/initdb"))

    if not is_installed():
        install_package("postgresql")
    expect(is_installed(), "PostgreSQL is missing: install the package postgresql")


def provide(*names: str) -> None:
    """Installs these programs if they are missing, and puts them on the PATH. `postgresql` stands for the server's programs."""
    for name in names:
        if name == "postgresql":
            _provide_postgresql()
        elif name in CONDA:
            _provide_from_conda(name)
        else:
            _provide_from_debian(name)


@contextmanager
def _installation(pinned: Path, folder: Path) -> Iterator[bool]:
    """Yields whether the folder lacks the packages that the file pins. Afterwards it records that the folder has them."""
    record = folder / "installed"
    with locked(str(folder)):
        yield not record.exists() or record.read_bytes() != pinned.read_bytes()
        shutil.copyfile(pinned, record)


def python_packages(source: Path, folder: Path, python: str = "python3") -> Path:
    """Makes the folder a virtual environment with the packages of `source/requirements.txt`. Returns the folder of its programs."""
    requirements = source / "requirements.txt"
    with _installation(requirements, folder) as is_needed:
        if is_needed:
            if not succeeds(python, "-c", "import ensurepip"):
                install_package("python3-venv")
            run(python, "-m", "venv", "--clear", folder)
            # Compiling only the modules that are imported saves half of the installation's time.
            run(folder / "bin/pip", "install", "--quiet", "--no-compile", "--disable-pip-version-check", "--requirement", requirements)
    return folder / "bin"


def node_packages(source: Path, folder: Path) -> Path:
    """Installs the packages of `source/package-lock.json` in the folder. Returns the folder of their programs.

    Update a lock file with `npm install --package-lock-only --omit-lockfile-registry-resolved`, so that it names no registry.
    """
    provide("npm")
    with _installation(source / "package-lock.json", folder) as is_needed:
        if is_needed:
            folder.mkdir(parents=True, exist_ok=True)
            for name in ("package.json", "package-lock.json"):
                shutil.copyfile(source / name, folder / name)
            output("npm", "ci", "--loglevel", "error", "--ignore-scripts", "--no-audit", "--no-fund", cwd=folder)
    return folder / "node_modules/.bin"
