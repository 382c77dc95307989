"""Checks that Kubernetes and systemd accept the files under deploy/. That `funk` accepts their arguments is a test of the program."""

import shutil
from pathlib import Path

from .arguments import parser_of
from .commands import attempt, expect, run
from .folders import scratch_folder
from .project import ROOT
from .tools import provide

DEPLOY = ROOT / "deploy"
VERIFY = ("systemd-analyze", "verify", "--man=no")


def check_manifests(place: Path) -> None:
    status, said = attempt("python3", "-m", "venv", place / "python")
    expect(status == 0, f"Python cannot create a virtual environment: install the package python3-venv\n{said}")
    run(place / "python/bin/pip", "install", "--quiet", "--disable-pip-version-check", "kubernetes-validate==1.37.0")
    manifests = sorted(DEPLOY.glob("kubernetes*.yaml"))
    expect(manifests, f"{DEPLOY} has no manifest for Kubernetes")
    run(place / "python/bin/kubernetes-validate", "--strict", "--quiet", *manifests)


def check_units(place: Path) -> None:
    """Copies the units to the folder, and verifies them there."""
    status, said = attempt(*VERIFY, *(shutil.copy(unit, place) for unit in sorted(DEPLOY.glob("*.service"))))
    # systemd warns of a setting that it does not know, but exits with 0.
    expect(status == 0 and not said.strip(), f"systemd does not accept the units:\n{said}")


def check_boot(place: Path) -> None:
    """The boot must not wait for the unit `funk.service` in the folder."""
    (place / "multi-user.target.wants").mkdir()
    (place / "multi-user.target.wants/funk.service").symlink_to("../funk.service")
    # At this log level systemd lists each unit's dependencies, including those that it adds itself.
    _, said = attempt(*VERIFY, "funk.service", "multi-user.target", env={"SYSTEMD_UNIT_PATH": f"{place}:", "SYSTEMD_LOG_LEVEL": "debug"})
    dependencies = "".join(unit for unit in said.split("-> Unit ")[1:] if "funk.service" in unit.partition("\n")[0])
    expect(
        "WantedBy: multi-user.target" in dependencies and "Before: multi-user.target" not in dependencies,
        f"multi-user.target must start funk.service without waiting for it:\n{dependencies}",
    )


def main() -> None:
    parser_of(__doc__).parse_args()
    with scratch_folder() as place:
        check_manifests(place)
        provide("systemd-analyze")
        check_units(place)
        check_boot(place)


if __name__ == "__main__":
    main()
