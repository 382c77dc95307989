"""Builds the manual and the references as a site in target/book/site. Without a PART it runs all but the last:

  install   installs mdBook with micromamba, unless it is on the PATH
  rustdoc   documents the crates that are published
  build     builds the site around that documentation; fails on a broken link, and on a public name of an SDK without a doc comment
  serve     serves the site on 127.0.0.1, at the port $PORT or 3000
  browser   searches and navigates the site in Chromium; with FUNK_SCREENSHOTS=DIR it leaves pictures there
"""

import json
import os
import shutil
import sys

from .. import lint
from ..arguments import add_parts, parser_of
from ..commands import attempt, expect, output, run
from ..folders import remove
from ..project import SUITES, ROOT, TARGET
from ..sdks import python
from ..tools import node_packages, provide
from . import links, pages

HERE = SUITES / "site"
BOOK = TARGET / "book"
SITE = BOOK / "site"
RUSTDOC = TARGET / "doc"
PACKAGES = BOOK / "packages"


def install() -> None:
    provide("mdbook")


def published_crates() -> list[str]:
    packages = json.loads(output("cargo", "metadata", "--no-deps", "--format-version", "1", cwd=ROOT))["packages"]
    return [package["name"] for package in packages if package["publish"] != []]


def documents_exactly(crates: list[str]) -> bool:
    return {folder.name for folder in RUSTDOC.glob("src/[!.]*")} == {crate.replace("-", "_") for crate in crates}


def rustdoc() -> None:
    crates = published_crates()
    # Rustdoc keeps the crates of earlier runs in its navigation and its search.
    if not documents_exactly(crates):
        remove(RUSTDOC)
    # funk-features has no pages. With it and the feature s3, cargo reuses the dependencies that clippy has checked.
    packages = ["--features=funk-cli/s3", *(f"--package={crate}" for crate in ["funk-features", *crates])]
    run("cargo", "doc", "--quiet", "--no-deps", "--locked", *packages, cwd=ROOT, env={"RUSTDOCFLAGS": "--cfg tokio_unstable -D warnings"})


def build_manual() -> None:
    pages.write_input(BOOK / "input")
    status, log = attempt("mdbook", "build", "--dest-dir", SITE, BOOK / "input", env={"MDBOOK_LOG": "warn"})
    # mdBook only warns of text that it takes for HTML, such as <T> outside a code span, and the browser then hides it.
    expect(status == 0 and not log.strip(), f"mdBook has failed or warned:\n{log}")


def add_mermaid() -> None:
    """diagrams.js loads this copy, so that a reader's browser asks no other host."""
    node_packages(HERE, PACKAGES)
    shutil.copytree(PACKAGES / "node_modules/@mermaid-js/tiny", SITE / "mermaid")


def build_python_reference() -> None:
    """pdoc imports the SDK, so it runs with the frameworks of the SDK's tests."""
    run(python.install() / "python3", ROOT / ".ci/tool", "site.python_reference", SITE / "api/python", cwd=ROOT, env=python.IMPORT_VARIABLES)


def build_typescript_reference() -> None:
    typedoc = lint.node_tools() / "typedoc"
    settings = lint.NODE / "typedoc.tsconfig.json"
    settings.write_text(json.dumps({"extends": str(ROOT / "sdk/typescript/tsconfig.json"), "compilerOptions": {"typeRoots": list(map(str, lint.TYPE_ROOTS))}}))
    run(typedoc, "--options", HERE / "typedoc.json", "--tsconfig", settings, "--out", SITE / "api/typescript", cwd=ROOT)


def build() -> None:
    expect(documents_exactly(published_crates()), f"{RUSTDOC} lacks a published crate, or has others: run .ci/book rustdoc")
    install()
    remove(BOOK / "input", SITE)
    build_manual()
    add_mermaid()
    build_python_reference()
    build_typescript_reference()
    shutil.copytree(RUSTDOC, SITE / "api/rust")
    links.check(SITE)


def require_site() -> None:
    expect(SITE.is_dir(), f"{SITE} is missing: run .ci/book build")


def serve() -> None:
    require_site()
    run(sys.executable, "-m", "http.server", "--bind", "127.0.0.1", "--directory", SITE, os.environ.get("PORT") or "3000")


def browser() -> None:
    require_site()
    provide("chromium")
    node_packages(HERE, PACKAGES)
    # Node looks for packages beside the script.
    script = shutil.copy(HERE / "browser.test.mjs", PACKAGES)
    run("node", "--test-reporter", "spec", script, cwd=ROOT, env={"SITE": SITE, "CHROMIUM": str(shutil.which("chromium"))})


PARTS = {"install": install, "rustdoc": rustdoc, "build": build, "serve": serve, "browser": browser}


def main() -> None:
    parser = parser_of(__doc__)
    add_parts(parser, PARTS, default=["install", "rustdoc", "build", "serve"])
    for part in parser.parse_args().parts:
        print(f"book: {part}")
        PARTS[part]()


if __name__ == "__main__":
    main()
