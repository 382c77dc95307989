"""Publishes crates or npm packages, each after its dependencies.

It can be repeated after a failure. A version that the registry already has must be identical, so that no package comes to depend on
someone else's.
"""

import graphlib
import json
import os
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any

from ..arguments import parser_of
from ..commands import output

NPM_SDK = "funk-cluster"
# After a few new crates, crates.io accepts one in ten minutes.
BACKOFF_SECONDS = 120
MAX_ATTEMPTS = 10


def require_identical(package: str, is_identical: bool) -> None:
    if not is_identical:
        sys.exit(f"the registry has a different {package}: check who owns the name, and release a new version")
    print(f"{package} is already published")


def downloaded_crates(name: str, version: str, registry: str) -> list[bytes]:
    with tempfile.TemporaryDirectory() as home:
        output("env", f"CARGO_HOME={home}", "cargo", "info", "--quiet", "--registry", registry, f"{name}@{version}", cwd=Path(home))
        return [file.read_bytes() for file in Path(home).glob(f"registry/cache/*/{name}-{version}.crate")]


def publish_crate(name: str, version: str, registry: str, backoff: float) -> None:
    # Without a build, so that no dependency's build script sees the token.
    flags = ["--package", name, "--registry", registry, "--locked", "--no-verify", "--target-dir", "target"]
    for _ in range(MAX_ATTEMPTS):
        result = subprocess.run(["cargo", "publish", *flags], stderr=subprocess.PIPE, text=True)
        if result.returncode == 0:
            print(f"published {name} {version}")
            return
        if "already exists" in result.stderr:
            output("cargo", "package", "--quiet", *flags)
            packed = Path(f"target/package/{name}-{version}.crate").read_bytes()
            require_identical(f"{name} {version}", packed in downloaded_crates(name, version, registry))
            return
        if "status 429" not in result.stderr:
            break
        print(f"the registry limits the rate: retrying {name} in {backoff} s", flush=True)
        time.sleep(backoff)
    sys.exit(result.stderr)


def publish_crates(registry: str, backoff: float) -> None:
    members = json.loads(output("cargo", "metadata", "--no-deps", "--format-version", "1"))["packages"]
    crates = {crate["name"]: crate for crate in members if crate["publish"] != []}
    if "funk" in crates:
        sys.exit("the core is not renamed here: publish the copy that `release.stage` makes")
    # Cargo leaves out the dev-dependencies that have no version.
    needs = {name: [each["name"] for each in crate["dependencies"] if "path" in each and each["req"] != "*"] for name, crate in crates.items()}
    for name in graphlib.TopologicalSorter(needs).static_order():
        publish_crate(name, crates[name]["version"], registry, backoff)


def npm_manifest(file: Path) -> Any:
    with tarfile.open(file) as archive:
        return json.load(archive.extractfile("package/package.json") or sys.exit(f"{file} is no npm package"))


def publish_tarball(file: Path, registry: str) -> None:
    package = "{name}@{version}".format_map(npm_manifest(file))
    flags = ["--registry", registry, "--loglevel", "error", "--ignore-scripts"]
    with tempfile.TemporaryDirectory() as folder:
        if subprocess.run(["npm", "pack", package, *flags], cwd=folder, capture_output=True).returncode == 0:
            require_identical(package, Path(folder, file.name).read_bytes() == file.read_bytes())
            return
    output("npm", "publish", file.resolve(), *flags)
    print(f"published {package}")


def publish_npm(registry: str) -> None:
    """The SDK gets the programs as optional dependencies, of which npm installs the one for its platform."""
    programs = {npm_manifest(file)["name"]: file for file in sorted(Path().glob(f"{NPM_SDK}-*.tgz"))}
    sdk = programs.pop(NPM_SDK, None)
    if not sdk or not programs:
        sys.exit("the SDK or the programs are missing: name the folder that `release.sdks` has filled")
    for file in programs.values():
        publish_tarball(file, registry)
    manifest = npm_manifest(sdk)
    manifest["optionalDependencies"] = dict.fromkeys(programs, manifest["version"])
    with tempfile.TemporaryDirectory() as folder:
        output("tar", "-xzf", sdk, "-C", folder)
        Path(folder, "package/package.json").write_text(json.dumps(manifest, indent=2))
        output("npm", "pack", "--loglevel", "error", "./package", cwd=Path(folder))
        publish_tarball(Path(folder, sdk.name), registry)


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("kind", choices=["crates", "npm"])
    parser.add_argument("folder", help="the copy that `release.stage` has made, or the folder with the npm packages of all platforms")
    parser.add_argument("registry", help="its name in cargo's configuration, or its URL for npm")
    parser.add_argument("--backoff", type=float, default=BACKOFF_SECONDS, help="seconds to wait when the rate of crates is limited")
    arguments = parser.parse_args()
    os.chdir(arguments.folder)
    if arguments.kind == "crates":
        publish_crates(arguments.registry, arguments.backoff)
    else:
        publish_npm(arguments.registry)


if __name__ == "__main__":
    main()
