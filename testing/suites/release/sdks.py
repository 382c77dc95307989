"""Builds this platform's wheels and npm packages, and installs them by name. It also runs on macOS.

The shop of each package's README must then keep its cart through a kill of all nodes.
"""

import os
import re
from pathlib import Path

from ..arguments import absolute, parser_of, require_program
from ..commands import expect, output, run
from ..folders import scratch_folder, write_files
from ..project import SUITES, TOOL
from ..site.blocks import blocks
from . import registry
from .stage import stage

# `funk dev` sets the variables.
SHOP_TEST = """
        set -e
        post() { curl --silent --show-error --fail --noproxy "*" --max-time 120 --request POST "$@"; }
        [ "$(post --retry 5 --header "Idempotency-Key: a" --data figs "$FUNK_URL/carts/ann")" = '{"items":["figs"]}' ]
        post --output /dev/null "$FUNK_CONSOLE/nodes/all/kill"
        post --output /dev/null "$FUNK_CONSOLE/nodes/all/restart"
        [ "$(post --retry 5 --header "Idempotency-Key: b" --data tea "$FUNK_URL/carts/ann")" = '{"items":["figs","tea"]}' ]"""


def run_shop(project: Path, funk: str, *command: str) -> None:
    run(project / funk, "dev", "--http", "127.0.0.1:0", "--shards", "16", "--test", SHOP_TEST, "--", *command, cwd=project)


def expect_installed(program: Path, project: Path, pattern: str) -> None:
    installed = [file.read_bytes() for file in project.glob(pattern)]
    expect(installed == [program.read_bytes()], f"{project / pattern} is not the program that was packed")


def try_wheels(program: Path, sdk: Path, packages: Path, project: Path) -> None:
    write_files(project, {"shop.py": blocks(sdk / "README.md", "python")[0]})
    run("python3", "-m", "venv", "venv", cwd=project)
    pip = project / "venv/bin/pip"
    wheel = (pip, "wheel", "--quiet", "--no-deps", "--wheel-dir", packages, sdk)
    run(*wheel, cwd=project, env={"FUNK_PROGRAM": program})
    # The SDK alone, which pip takes where no other wheel fits.
    run(*wheel, cwd=project)
    run(pip, "install", "--quiet", "--no-index", "--no-deps", "--find-links", packages, "funk-cluster", cwd=project)
    run(pip, "install", "--quiet", "funk-cluster", "fastapi", "uvicorn", cwd=project)
    expect_installed(program, project, "venv/bin/funk")
    run_shop(project, "venv/bin/funk", "venv/bin/uvicorn", "shop:app", "--port", "{port}", "--log-level", "warning")


def install_from_local_npm(packages: Path, project: Path) -> None:
    """Publishes the packages as a release does, and installs them. A second run must skip what is published."""
    with scratch_folder() as folder, registry.served(folder) as served:
        url = served["LOCAL_NPM"]
        write_files(project, {"npmrc": f"{url.removeprefix('http:')}:_authToken=unchecked\n"})
        variables = {"npm_config_userconfig": project / "npmrc", "npm_config_cache": project / "cache"}
        publish = (*TOOL, "release.publish", "npm", packages, url)
        run(*publish, cwd=project, env=variables)
        said = output(*publish, cwd=project, env=variables)
        expect(re.search("^funk-cluster@.* is already published", said, re.MULTILINE), f"a second run has not skipped the SDK:\n{said}")
        run("npm", "install", "--registry", url, "funk-cluster", cwd=project, env=variables)


def try_npm_packages(program: Path, sdk: Path, packages: Path, project: Path) -> None:
    write_files(project, {"package.json": "{}\n", "shop.mjs": blocks(sdk / "README.md", "js")[0]})
    run("node", sdk / "pack.mjs", program, packages, cwd=project)
    run("npm", "install", "express@5", cwd=project)
    install_from_local_npm(packages, project)
    expect_installed(program, project, "node_modules/funk-cluster-*/funk")
    run("node", SUITES / "release/installed.test.mjs", cwd=project)
    run_shop(project, "node_modules/.bin/funk", "node", "shop.mjs")


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("program", type=absolute)
    parser.add_argument("url", help="the repository's page on GitHub, to which the packages link")
    parser.add_argument("folder", type=absolute, help="where the packages are written")
    arguments = parser.parse_args()
    require_program(parser, arguments.program)
    arguments.folder.mkdir(parents=True, exist_ok=True)
    with scratch_folder() as scratch:
        for name in ("FUNK_PROGRAM", "PYTHONPATH"):
            os.environ.pop(name, None)
        os.environ.update(XDG_DATA_HOME=str(scratch), PIP_DISABLE_PIP_VERSION_CHECK="1", PIP_COMPILE="false")
        os.environ.update(npm_config_audit="false", npm_config_fund="false", npm_config_update_notifier="false")
        stage(scratch / "staged", arguments.url)
        try_wheels(arguments.program, scratch / "staged/sdk/python", arguments.folder, scratch / "python")
        try_npm_packages(arguments.program, scratch / "staged/sdk/typescript", arguments.folder, scratch / "node")


if __name__ == "__main__":
    main()
