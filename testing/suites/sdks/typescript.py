"""Checks the TypeScript SDK with a built program. Without a PART it runs all but `pods` and `versions`:

  install      only installs the packages
  types        the types against Express, Hono and Fastify, and the planted type mistakes
  tests        the SDK alone, and behind the real proxy
  versions     values, calls and frameworks on the oldest and the newest supported Node
  workflows    the scenarios of testing/suites/programs/workflow_scenarios.py, with a crash at each commit
  quickstart   builds the npm packages, or takes those in the folder $PACKAGES, and follows docs/learning/typescript.md in a clean project,
               up to its chaos run
  examples     the same with that run, also with a cart in memory; the Hocuspocus example, the shop and the room under chaos,
               the last two on each store; calls through a crash, and the saves of 3,000 sockets through a restart
  servers      all sorts of handlers under Next.js, Bun and Hono
  pods         the shop with the flags, users and mounts of the manifests; it needs root

Different parts can run at the same time. The random choices of `tests` have a fixed seed, which FUNK_FIRST_SEED replaces.
"""

import hashlib
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from ..commands import Variables, expect, output, run
from ..folders import copy_into, remove
from ..project import ROOT, TARGET, TOOL
from ..tools import conda_environment, locked, node_packages, provide
from .options import Options, Part, parse
from .python import run_pods

SOURCE = ROOT / "sdk/typescript"
TOOLS = TARGET / "sdk-typescript"
# The compiled SDK, in a folder that is named by the digest of its sources.
BUILDS = TOOLS / "builds"
# Only a hang takes this long. Unlike the timeout of `run`, this program also stops the processes that the command has started.
TIMEOUT = ("timeout", "600")
# The oldest and the newest supported Node.
VERSIONS = ("node20.5", "node26")


def install() -> Path:
    """Installs the packages of the SDK and its tests. Returns their folder `node_modules`."""
    modules = node_packages(SOURCE, TOOLS / "packages").parent
    version = output("node", "--version")
    expect(int(version[1:].partition(".")[0]) >= 20, f"Node is {version}: install version 20 or later")
    return modules


class Copy:
    """A copy of the SDK with the layout of the checkout, because Node looks for packages beside the script. Each part has its own."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.sdk = root / "sdk/typescript"
        remove(self.sdk, root / "packages")
        copy_into(root, ROOT.glob("LICENSE-*"))
        copy_into(root / "docs/learning", [ROOT / "docs/learning" / page for page in ("getting-started.md", "typescript.md")])
        copy_into(self.sdk, [SOURCE / name for name in ("src", "test", "README.md", "pack.mjs", "package.json", "tsconfig.json")])
        (self.sdk / "node_modules").symlink_to(install())

    def digest(self) -> str:
        """The digest of all that the build depends on."""
        inputs = [*sorted((self.sdk / "src").rglob("*")), self.sdk / "package.json", self.sdk / "tsconfig.json"]
        contents = [(str(file.relative_to(self.sdk)), file.read_bytes()) for file in inputs if file.is_file()]
        return hashlib.sha256(repr([contents, (SOURCE / "package-lock.json").read_bytes()]).encode()).hexdigest()

    def build(self) -> None:
        """Fills the folder `dist`, from another part's build of the same sources if there is one."""
        dist, shared = self.sdk / "dist", BUILDS / self.digest()
        if dist.is_dir():
            return
        if shared.is_dir():
            shutil.copytree(shared, dist)
            return
        # Parts do not wait for each other's builds, because the other part may have a low priority.
        run("npm", "run", "--silent", "--prefix", self.sdk, "build")
        BUILDS.mkdir(exist_ok=True)
        for outdated in set(BUILDS.iterdir()) - {shared}:
            shutil.rmtree(outdated, ignore_errors=True)
        complete = shutil.copytree(dist, self.sdk / "complete")
        # The renaming fails if another part was first.
        with suppress(OSError):
            complete.rename(shared)

    def run_test(self, name: str, variables: Variables | None = None, node: Path | str = "node") -> None:
        run(*TIMEOUT, node, "--test-reporter", "spec", self.sdk / f"test/{name}.test.mjs", cwd=ROOT, env=variables)

    def example(self, folder: str, *patterns: str) -> Path:
        """Copies the matching files of an example, and installs its packages. Returns the copy's folder."""
        node_packages(ROOT / folder, self.root / folder)
        copy_into(self.root / folder, [file for pattern in patterns for file in (ROOT / folder).glob(pattern)])
        return self.root / folder


def types(copy: Copy, _: Options) -> None:
    copy.build()
    run(copy.sdk / "node_modules/.bin/tsc", "--project", copy.sdk / "test", cwd=ROOT)


def tests(copy: Copy, options: Options) -> None:
    copy.build()
    for name in ("client", "values", "terms", "routes", "errors", "spans"):
        copy.run_test(name)
    for name in ("entity", "frameworks", "kinds", "jobs", "releases"):
        copy.run_test(name, {"FUNK_PROGRAM": options.funk})


def versions(copy: Copy, options: Options) -> None:
    copy.build()
    for version in VERSIONS:
        node = conda_environment(version) / "bin/node"
        for name in ("values", "errors"):
            copy.run_test(name, node=node)
        # The test runner of Node 20.5 never runs a file's `after` hook while a cluster lives, so only the programs use that Node.
        for name in ("frameworks", "kinds", "releases"):
            copy.run_test(name, {"FUNK_PROGRAM": options.funk, "PROGRAM_NODE": node})


def workflows(copy: Copy, options: Options) -> None:
    copy.build()
    run(*TOOL, "programs.workflows", *options.workflow_flags(), "node", copy.sdk / "test/workflows.mjs", cwd=ROOT)


def quickstart(copy: Copy, options: Options) -> None:
    provide("curl")
    if given := os.environ.get("PACKAGES"):
        packages = Path(given).resolve()
    else:
        packages = copy.root / "packages"
        run("node", copy.sdk / "pack.mjs", options.funk, packages, cwd=ROOT)
    copy.run_test("quickstart", {"PACKAGES": packages, "WITH_CHAOS": "1" if options.chaos else ""})


def build_examples(copy: Copy) -> Path:
    example = copy.example("examples/typescript", "*.ts", "*.json")
    run("npm", "run", "--silent", "--prefix", example, "build")
    return example


def examples(copy: Copy, options: Options) -> None:
    quickstart(copy, replace(options, chaos=True))
    copy.build()
    # npm does this only when it installs.
    (copy.sdk / "dist/launcher.js").chmod(0o755)
    variables = {"FUNK_PROGRAM": str(options.funk), "FUNK_SHARDS": "16"}
    documents = copy.example("examples/javascript/documents", "*.mjs", "package.json")
    remove(documents / ".funk-dev")
    run(*TIMEOUT, "npm", "test", "--prefix", documents, env=variables)
    provide("postgresql")
    example = build_examples(copy)
    for name in ("shop", "room"):
        for wrapper in ((), (*TOOL, "programs.with_postgresql")):
            remove(example / ".funk-dev")
            run(*wrapper, *TIMEOUT, "npm", "run", "--prefix", example, f"test:{name}", env=variables)
    copy.run_test("faults", {"FUNK_PROGRAM": options.funk})


def servers(copy: Copy, options: Options) -> None:
    copy.build()
    project = copy.root / "servers"
    programs = node_packages(SOURCE / "test/servers", project)
    installed = project / "node_modules/funk-cluster"
    remove(project / "app", installed)
    copy_into(project, (SOURCE / "test/servers").glob("[!.]*"))
    # A copy, so that Next.js bundles it like any installed package.
    copy_into(installed, [copy.sdk / "dist", copy.sdk / "package.json"])
    no_telemetry = {"NEXT_TELEMETRY_DISABLED": "1", "DO_NOT_TRACK": "1"}
    run(*TIMEOUT, programs / "next", "build", project, cwd=ROOT, env=no_telemetry)
    copy.run_test("servers", {"SERVERS": project, "FUNK_PROGRAM": options.funk, **no_telemetry})


def pods(copy: Copy, options: Options) -> None:
    copy.build()
    run_pods(options.funk, "typescript", ["node", "dist/shop.js"], cwd=build_examples(copy), mounted=TOOLS)


def in_own_copy(part: Callable[[Copy, Options], None], options: Options) -> None:
    # A second run of the same part waits, because it would replace the copy.
    with locked(f"sdk-typescript-{part.__name__}"):
        part(Copy(TOOLS / part.__name__), options)


PARTS: dict[str, Part] = {"install": lambda _: install()}
PARTS |= {part.__name__: partial(in_own_copy, part) for part in (types, tests, versions, workflows, quickstart, examples, servers, pods)}


def main() -> None:
    # `examples` includes the quick start.
    options, parts = parse(__doc__, PARTS, default=["types", "tests", "workflows", "examples", "servers"])
    for part in parts:
        PARTS[part](options)


if __name__ == "__main__":
    main()
