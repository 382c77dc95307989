"""Prints each link of the built site whose file or anchor is missing, and each page of an SDK's reference without a link to the manual.

`site.references` checks the Markdown as GitHub shows it, but mdBook makes its own anchors. Rustdoc checks the links on its own pages.
"""

import functools
import html
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

from ..arguments import absolute, parser_of
from ..commands import expect

INLINE_SCRIPT = re.compile(r"<script>.*?</script>", re.DOTALL)
LINK = re.compile(r'<(?:a|img|link|script)\b[^<>]*?\s(?:href|src)="([^"]*)"')
ANCHOR = re.compile(r'\sid="([^"]*)"')


@functools.cache
def anchors(page: Path) -> set[str]:
    return {html.unescape(anchor) for anchor in ANCHOR.findall(page.read_text(encoding="utf-8"))}


def broken_links(site: Path, page: Path) -> Iterator[str]:
    links = sorted(set(LINK.findall(INLINE_SCRIPT.sub("", page.read_text(encoding="utf-8")))))
    # A page without links only redirects.
    if links and page.is_relative_to(site / "api") and not any("../docs/" in link for link in links):
        yield "no link leads back to the manual"
    for link in links:
        url = urlsplit(html.unescape(link))
        if url.scheme:
            continue
        target = Path(os.path.normpath(page.parent / unquote(url.path))) if url.path else page
        if not target.is_relative_to(site) or not target.is_file():
            yield f"{link}: the site has no such file"
        elif url.fragment and unquote(url.fragment) not in anchors(target):
            yield f"{link}: the page has no such anchor"


def check(site: Path) -> None:
    pages = [page for page in sorted(site.rglob("*.html")) if not page.is_relative_to(site / "api/rust")]
    problems = [f"{page.relative_to(site)}: {problem}" for page in pages for problem in broken_links(site, page)]
    for problem in problems:
        print(problem, file=sys.stderr)
    print(f"{site}: {len(pages)} pages, {len(problems)} broken links")
    expect(pages and not problems, "the site is empty, or has broken links")


if __name__ == "__main__":
    parser = parser_of(__doc__)
    parser.add_argument("folder", type=absolute, help="the built site")
    check(parser.parse_args().folder)
