"""Runs programs that know nothing of funk behind three proxies.

Usage: .ci/tool programs FUNK [CHECK...], where FUNK is the path of the program. programs/check.py lists the checks.
"""

import os
import shutil
import sys
from pathlib import Path

from ..project import SUITES, TARGET, TOOL
from ..tools import node_packages, provide, python_packages


def main() -> None:
    if len(sys.argv) < 2 or not (Path(sys.argv[1]).is_file() and os.access(sys.argv[1], os.X_OK)):
        sys.exit(__doc__)
    source, tools = SUITES / "programs", TARGET / "programs"
    provide("nginx")
    python = python_packages(source, tools / "python") / "python"
    node_packages(source, tools / "node")
    # Node looks for packages beside the script.
    for script in source.rglob("*.mjs"):
        shutil.copy(script, tools / "node")
    os.execv(python, (python, TOOL[1], "programs.check", Path(sys.argv[1]).resolve(), tools / "node", *sys.argv[2:]))


if __name__ == "__main__":
    main()
