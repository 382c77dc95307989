"""Checks the references to the repository's own files, and prints each one that is broken.

- In Markdown, the target of a relative link must be a file that git does not ignore, and its anchor must be a heading of the target.
- In any such file, a page of the manual that is named by its path from the repository's root must exist, with its anchor if it has one.
- Each page of the manual is in its navigation, docs/SUMMARY.md.
- In the internals, each rule has one definition, and all rules with one letter are on one page.
- Each test in the table of docs/internals/guarantees.md exists.
"""

import functools
import os
import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote

from ..arguments import parser_of
from .. import project
from ..project import ROOT

CODE_BLOCK = re.compile(r"^ *```.*?^ *```$", re.DOTALL | re.MULTILINE)
CODE_SPAN = re.compile(r"`[^`\n]*`")
HEADING = re.compile(r"^#+ (.*)", re.MULTILINE)
# The target of `[text](target)` or of `[label]: target`.
LINK = re.compile(r"(?:\]\(|^\[[^\]\n]+\]: )([^)\s]+)", re.MULTILINE)
URL_SCHEME = re.compile(r"[a-z]+:")
MANUAL_PAGE = re.compile(r"\bdocs/[\w/-]+\.md(?:#[\w-]+)?")
# A heading or a bold paragraph that begins with the number of a rule.
RULE = re.compile(r"^(?:#+ |\*\*)([A-Z][0-9]+[a-z]?)\. ", re.MULTILINE)


def blank_out(pattern: re.Pattern[str], text: str) -> str:
    """Removes the matches, but keeps their line breaks, so that line numbers stay right."""
    return pattern.sub(lambda match: "\n" * match[0].count("\n"), text)


@functools.cache
def anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives the headings of a page. Repeated headings get the suffixes -1, -2 and so on."""
    headings = HEADING.findall(blank_out(CODE_BLOCK, page.read_text(encoding="utf-8")))
    counts = Counter(re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings)
    return {f"{slug}-{repeat}" if repeat else slug for slug, count in counts.items() for repeat in range(count)}


def references(file: Path) -> Iterator[tuple[int, Path, str]]:
    """Yields the line number of each reference, the folder that it is relative to, and its text."""
    text = file.read_text(encoding="utf-8", errors="replace")
    for match in MANUAL_PAGE.finditer(text):
        yield text.count("\n", 0, match.start()) + 1, ROOT, match[0]
    if file.suffix == ".md":
        prose = blank_out(CODE_SPAN, blank_out(CODE_BLOCK, text))
        for match in LINK.finditer(prose):
            if not URL_SCHEME.match(match[1]):
                yield prose.count("\n", 0, match.start()) + 1, file.parent, match[1]


def unlisted_pages(files: list[Path]) -> Iterator[str]:
    summary = ROOT / "docs/SUMMARY.md"
    listed = {summary, *(folder / reference for _, folder, reference in references(summary))}
    for page in files:
        if page.suffix == ".md" and page.is_relative_to(summary.parent) and page not in listed:
            yield f"{page.relative_to(ROOT)}: add this page to docs/SUMMARY.md"


def ambiguous_rules() -> Iterator[str]:
    defined: set[str] = set()
    pages: dict[str, Path] = {}
    for page in sorted((ROOT / "docs/internals").rglob("*.md")):
        for rule in RULE.findall(page.read_text(encoding="utf-8")):
            first = pages.setdefault(rule[0], page)
            if rule in defined:
                yield f"{page.relative_to(ROOT)}: rule {rule} is defined twice"
            elif first != page:
                yield f"{page.relative_to(ROOT)}: rule {rule} has the letter of the rules in {first.name}"
            defined.add(rule)


def missing_tests(files: list[Path]) -> Iterator[str]:
    page = "docs/internals/guarantees.md"
    tests = [file for file in files if "test" in str(file.relative_to(ROOT)) and file.suffix in {".rs", ".py", ".mjs", ".ts"}]
    sources = "".join(file.read_text(encoding="utf-8") for file in tests)
    for row in (ROOT / page).read_text(encoding="utf-8").splitlines():
        for name in CODE_SPAN.findall(row) if row.startswith("|") else []:
            if name.strip("`") not in sources:
                yield f"{page}: there is no test {name}"


def main() -> int:
    parser_of(__doc__).parse_args()
    files = [ROOT / name for name in project.files()]
    targets = {*files, *(folder for file in files for folder in file.parents if folder.is_relative_to(ROOT))}
    problems = [*unlisted_pages(files), *ambiguous_rules(), *missing_tests(files)]
    for file in files:
        for line, folder, reference in references(file):
            path, _, anchor = unquote(reference).partition("#")
            target = Path(os.path.normpath(folder / path)) if path else file
            location = f"{file.relative_to(ROOT)}:{line}: {reference}"
            if target not in targets:
                problems.append(f"{location}: there is no such file, or git ignores it")
            elif anchor and target.suffix == ".md" and anchor not in anchors(target):
                problems.append(f"{location}: the page has no such heading")
    for problem in dict.fromkeys(problems):
        print(problem, file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
