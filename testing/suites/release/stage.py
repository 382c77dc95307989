"""Copies the tracked files to a new folder, and changes what must differ in published packages.

The name `funk` on crates.io is another project's, so the core becomes `funk-core`. It keeps its name in the repository, because
manifests that take it by path or git URL use that.
"""

import re
import shutil
import subprocess
import sys
from pathlib import Path

from ..arguments import parser_of
from ..project import ROOT, workspace_version
from ..site.blocks import blocks

# The repository's page, for packages that are only tried.
EXAMPLE_URL = "https://example.org/funk"
# For each SDK: the command that installs it, and the language and the file of the shop.
SDKS = {
    "python": ("pip install funk-cluster fastapi uvicorn", "python", "shop.py"),
    "typescript": ("npm install funk-cluster express@5", "js", "shop.mjs"),
}


def replace(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    if old not in text:
        sys.exit(f"{path} no longer has {old!r}: update {Path(__file__).parent}")
    path.write_text(text.replace(old, new))


def copy_tracked_files(copy: Path) -> None:
    for name in subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True).split("\0")[:-1]:
        if (ROOT / name).exists():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, copy / name, follow_symlinks=False)


def rename_core(copy: Path) -> None:
    replace(copy / "core/Cargo.toml", '[package]\nname = "funk"', '[package]\nname = "funk-core"')
    replace(copy / "core/Cargo.toml", "\n[lib]\n", '\n[lib]\nname = "funk"\n')
    replace(copy / "Cargo.toml", "\nfunk = { path", '\nfunk = { package = "funk-core", path')
    replace(copy / "Cargo.toml", "\nfunk = { opt-level", "\nfunk-core = { opt-level")
    replace(copy / "Cargo.lock", '"funk"', '"funk-core"')
    # The simulator advises a profile, which names packages.
    replace(copy / "transport-sim/src/profile.rs", "\nfunk.opt-level", "\nfunk-core.opt-level")


def add_metadata(copy: Path, url: str) -> None:
    # All published crates are in folders at the top. Those in testing/ and examples/ need no metadata.
    for manifest in copy.glob("*/Cargo.toml"):
        replace(manifest, "[package]\n", f'[package]\nrepository = "{url}"\n')
    replace(copy / "sdk/python/pyproject.toml", "[project]\n", f'[project]\nurls.Repository = "{url}"\n')
    replace(copy / "sdk/typescript/package.json", '  "license"', f'  "repository": {{ "type": "git", "url": "git+{url}.git" }},\n  "license"')
    # docs.rs does not get the workspace's .cargo/config.toml.
    table, flags = "[package.metadata.docs.rs]\n", '["--cfg", "tokio_unstable"]'
    replace(copy / "transport-sim/Cargo.toml", table, f"{table}rustc-args = {flags}\nrustdoc-args = {flags}\n")


def rewrite_readmes(copy: Path, url: str) -> None:
    """The repository's README is about a clone. The crates get its introduction and its service, and each SDK the shop of *Getting started*."""
    version = workspace_version()
    files = f"{url}/blob/v{version}/"
    readme = copy / "README.md"
    text = readme.read_text()
    introduction = text.split("\n\n")[:2]
    manifest, program = (re.findall(rf"```{language}\n.*?\n```", text, re.DOTALL)[0] for language in ("toml", "rust"))
    text = "\n\n".join([*introduction, re.sub(r" +#.*", "", manifest), program, "See [the manual](docs/README.md).\n"])
    readme.write_text(text.replace("](docs/", f"]({files}docs/"))
    replace(readme, 'path = "../funk/cluster"', f'version = "{version}"')
    guide = copy / "docs/learning/getting-started.md"
    for sdk, (install, language, file) in SDKS.items():
        start = next(block for block in blocks(guide, "sh") if "funk dev" in block and ("node " in block) == (language == "js"))
        shop = f"Save this as `{file}`:\n\n```{language}\n{blocks(guide, language)[0]}```"
        replace(copy / "sdk" / sdk / "README.md", "\nLicensed", f"\n```sh\n{install}\n```\n\n{shop}\n\nStart three nodes:\n\n```sh\n{start}```\n\nLicensed")
        replace(copy / "sdk" / sdk / "README.md", "](../../", f"]({files}")
    for page in (readme, *copy.glob("sdk/*/README.md")):
        page.write_text(re.sub(r"From the root of the repository.*\n\n", "", page.read_text()))
        if link := re.search(r"\]\((?!https?:)(.*?)\)", page.read_text()):
            sys.exit(f"{page}: the link to {link[1]} would be broken on a registry's page: update {__file__}")


def stage(copy: Path, url: str) -> None:
    copy_tracked_files(copy)
    rename_core(copy)
    add_metadata(copy, url)
    rewrite_readmes(copy, url)


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("folder", type=Path, help="a new folder outside the repository")
    parser.add_argument("url", help="the repository's page on GitHub, to which the packages link")
    arguments = parser.parse_args()
    if arguments.folder.exists():
        parser.error(f"{arguments.folder} exists: name a new folder")
    stage(arguments.folder, arguments.url)


if __name__ == "__main__":
    main()
