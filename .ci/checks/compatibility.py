"""Checks that a program written for a release compiles with today's libraries: what was public then is still there, and unchanged.

docs/operating/upgrades.md names the exceptions and says why. This check takes them out of what it compares.
"""

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from .arguments import parser_of
from .commands import attempt, expect, run, succeeds
from .folders import scratch_folder
from .project import RELEASES, ROOT, SINGLE_BUILD, TARGET, export_commit

LIBRARIES = ["funk", "funk-quic", "funk-history", "funk-sim", "funk-http", "funk-state", "funk-config", "funk-cluster", "funk-proxy"]
BUILD = TARGET / "compatibility"
VARIABLES = SINGLE_BUILD | {"CARGO_TARGET_DIR": str(BUILD)}
JSON_VARIABLES = VARIABLES | {
    "CARGO_PROFILE_DEV_OPT_LEVEL": "0",
    "CARGO_PROFILE_DEV_CODEGEN_UNITS": "1",
    "RUSTC_BOOTSTRAP": "1",
    "RUSTDOCFLAGS": "--cfg tokio_unstable --cap-lints allow -Z unstable-options --output-format json --document-private-items --document-hidden-items",
}


def provide_semver_checks() -> None:
    if not succeeds("cargo", "semver-checks", "--version"):
        # Optimised, the tool takes a quarter of an hour to compile. Its manifest asks for that even with `--debug`.
        unoptimised = VARIABLES | {"CARGO_PROFILE_RELEASE_OPT_LEVEL": "0", "CARGO_PROFILE_RELEASE_LTO": "off"}
        run("cargo", "install", "--quiet", "cargo-semver-checks", "--locked", "--version", "0.51.0", cwd=ROOT, env=unoptimised)


def add_attribute(file: Path, attribute: str, item: str) -> None:
    """Puts the attribute before each line that begins with the pattern `item`."""
    file.write_text(re.sub(f"^(?={item})", f"{attribute}\n", file.read_text(encoding="utf-8"), flags=re.MULTILINE), encoding="utf-8")


def exempt(release: str, tree: Path) -> None:
    """Edits the source of a release, so that the exceptions are not compared."""
    if release == RELEASES[0]:
        # These are for simulators and fuzzers. Later releases hide them themselves.
        add_attribute(tree / "core/src/lib.rs", "#[doc(hidden)]", "pub mod (?:engine|log_message|mutants|observer|wire);")
        add_attribute(tree / "core/src/builder.rs", "    #[doc(hidden)]", r"    pub fn observer\(")
    # New events are allowed. Their file has moved between releases.
    for file in (tree / "core/src/engine/events.rs", tree / "core/src/types/events.rs"):
        if file.exists():
            add_attribute(file, "#[non_exhaustive]", r"pub enum Event \{")


def describe(workspace: Path, folder: Path, packages: list[str]) -> None:
    """Writes rustdoc's JSON to the folder.

    Left to itself, cargo-semver-checks would compile all dependencies again for each library, and in their newest versions.
    """
    selection = [f"--package={package}" for package in packages]
    # Cargo does not tell two workspaces apart whose packages have the same names and versions.
    run("cargo", "clean", "--quiet", *selection, cwd=workspace, env=VARIABLES)
    run("cargo", "doc", "--quiet", "--locked", "--lib", "--no-deps", "--all-features", *selection, cwd=workspace, env=JSON_VARIABLES)
    shutil.move(BUILD / "doc", folder)


def types_with_default(description: Path) -> Iterator[str]:
    for item in json.loads(description.read_bytes())["index"].values():
        implementation = item["inner"].get("impl") or {}
        if (implementation.get("trait") or {}).get("path") == "Default" and "resolved_path" in implementation["for"]:
            yield implementation["for"]["resolved_path"]["path"]


def is_allowed(report: str, release: str, baseline: Path) -> bool:
    """Whether the report of a failed comparison has only new fields, where a program could write `..Default::default()`.

    Any other finding is not allowed, and neither is a tool that ends without one.
    """
    if re.findall(r"^--- failure ([a-z_]*):", report, re.MULTILINE) != ["constructible_struct_adds_field"]:
        return False
    # Only the last release decides whether a struct has defaults, because a field that it has can no longer be removed.
    if release != RELEASES[-1]:
        return True
    extended = set(re.findall(r"^ *field (\w*)\.", report, re.MULTILINE))
    return bool(extended) and extended <= set(types_with_default(baseline))


def problems_with(release: str, libraries: list[str], place: Path) -> Iterator[str]:
    """Compares the libraries with the release. The folder `place` has the release's tree, and the descriptions of `today`."""
    locked = (place / release / "Cargo.lock").read_text().splitlines()
    packages = [package for package in libraries if f'name = "{package}"' in locked]
    if release == RELEASES[-1]:
        yield from (f"{package} has no baseline: it is not in release {release[:7]}" for package in libraries if package not in packages)
    if packages:
        describe(place / release, place / f"{release}.json", packages)
    for package in packages:
        baseline, current = (place / folder / f"{package.replace('-', '_')}.json" for folder in (f"{release}.json", "today"))
        files = ("--baseline-rustdoc", baseline, "--current-rustdoc", current)
        status, report = attempt("cargo", "semver-checks", "--release-type", "minor", *files, cwd=ROOT, env=VARIABLES)
        if status == 0 or is_allowed(report, release, baseline):
            print(f"{package} is compatible with release {release[:7]}")
        else:
            print(report)
            yield f"{package} is NOT compatible with release {release[:7]}"


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("packages", nargs="*", default=LIBRARIES, metavar="PACKAGE", help="compare only these (default: all libraries)")
    libraries = parser.parse_args().packages
    with scratch_folder() as place:
        for release in RELEASES:
            export_commit(release, place / release)
            exempt(release, place / release)
        provide_semver_checks()
        describe(ROOT, place / "today", libraries)
        problems = [problem for release in RELEASES for problem in problems_with(release, libraries, place)]
    expect(not problems, "\n".join(problems))


if __name__ == "__main__":
    main()
