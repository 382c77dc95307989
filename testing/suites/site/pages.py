"""Writes the input of mdBook: the pages of docs/SUMMARY.md, and the files that they link to.

The site has the layout of the repository, so links that leave docs/ work in both. A linked source file or folder becomes a page below files/.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote, unquote

from ..arguments import parser_of
from ..project import ROOT

HERE = Path(__file__).resolve().parent
SUMMARY = Path("docs/SUMMARY.md")
LANDING_PAGE = Path("docs/home.md")
IMAGES = {".png", ".svg"}
LANGUAGES = {".mjs": "js", ".service": "ini", ".txt": "text", "": "text"}
# Code matches first, so that what looks like a link in it stays as it is.
CODE_OR_LINK = re.compile(
    r'^ *```.*?^ *```$|`[^`\n]*`|(?P<start>\]\(|^\[[^\]\n]+\]: )(?![a-z]+:)(?P<path>[^)\s#]+)(?: "(?P<generated>api/[^"]+)")?',
    re.DOTALL | re.MULTILINE,
)


def location(file: Path) -> Path:
    """Where the book has a file of the repository."""
    if file == LANDING_PAGE:
        return Path("index.md")
    # The repository's own README keeps its name, because the landing page is the index of the site.
    if file.name == "README.md" and file.parent != Path():
        return file.with_name("index.md")
    if file.suffix in {".md", *IMAGES}:
        return file
    # GitHub Pages leaves out hidden folders.
    return Path("files", f"{str(file).lstrip('.')}.md")


def relink(page: Path, folder: Path) -> tuple[str, list[Path]]:
    """The text of a page with the links that it needs in `folder` of the book, and the files that it links to."""
    targets = []

    def replace(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]
        # In the repository such a link leads to the source. Its title names the page that is generated from that.
        if match["generated"]:
            return match["start"] + os.path.relpath(match["generated"], folder)
        target = Path(os.path.normpath(page.parent / unquote(match["path"])))
        if target.is_absolute() or ".." in target.parts or not (ROOT / target).exists():
            sys.exit(f"{page}: {match['path']} is no file of the repository, so the site cannot show it")
        targets.append(target)
        return match["start"] + quote(os.path.relpath(location(target), folder))

    return CODE_OR_LINK.sub(replace, (ROOT / page).read_text(encoding="utf-8")), targets


def listing(file: Path) -> str:
    if (ROOT / file).is_dir():
        names = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", file], cwd=ROOT, text=True).split("\0")
        return f"# `{file}/`\n" + "".join(f"\n#{listing(Path(name))}" for name in names if name and Path(name).suffix not in IMAGES)
    text = (ROOT / file).read_text(encoding="utf-8")
    fence = "```" + max(re.findall("`+", text), default="")
    return f"# `{file}`\n\n{fence}{LANGUAGES.get(file.suffix, file.suffix[1:])}\n{text.rstrip()}\n{fence}\n"


def write_input(output: Path) -> None:
    def write(name: Path, content: str | bytes) -> None:
        path = output / "src" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content.encode() if isinstance(content, str) else content)

    summary, pages = relink(SUMMARY, Path())
    settings = (HERE / "book.toml").read_text(encoding="utf-8") + "\n[output.html.redirect]\n"
    linked: set[Path] = set()
    for page in pages:
        text, targets = relink(page, location(page).parent)
        write(location(page), text)
        linked.update(targets)
        # The program's messages name pages by their paths in the repository.
        settings += f'"/{page}/index.html" = "{os.path.relpath(location(page).with_suffix(".html"), page)}"\n'

    summary += "\n---\n\n- [Linked files]()\n"
    for file in sorted(linked.difference(pages)):
        if file.suffix == ".md":
            sys.exit(f"the manual links to {file}: add it to {SUMMARY}")
        elif file.suffix in IMAGES:
            write(file, (ROOT / file).read_bytes())
        else:
            write(location(file), listing(file))
            summary += f"  - [`{file}`]({location(file)})\n"

    write(Path("SUMMARY.md"), summary)
    (output / "book.toml").write_text(settings, encoding="utf-8")
    for asset in ("manual.css", "diagrams.js", "search.js", "tabs.js"):
        shutil.copy(HERE / asset, output)


if __name__ == "__main__":
    parser = parser_of(__doc__)
    parser.add_argument("folder", type=Path)
    write_input(parser.parse_args().folder)
