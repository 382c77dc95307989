"""Checks that the examples of the users' pages are excerpts of code that the gate compiles, type-checks or runs.

Each paragraph of a block of Rust, Python or TypeScript must occur in one of SOURCES, apart from layout and comments. A block that is
marked as in `rust,ignore` is exempt, unless it is the first of its page. The tests of the quick starts run their blocks themselves.

The Python and TypeScript of the PAGES_THAT_RUN count as sources too, because `.ci/full getting-started traces` runs them.
"""

import re
import sys
from collections.abc import Iterator

from ..arguments import parser_of
from ..project import ROOT

# The first of each language is for examples that are not part of a program.
SOURCES = {
    "rust": [
        "cluster/tests/cluster/manual.rs",
        "cluster/examples/first_workflow.rs",
        "cluster/examples/invoices/main.rs",
        "cluster/examples/invoices/simulation.rs",
        "cluster/examples/shop.rs",
        "cluster/examples/tutorial.rs",
        "cli/examples/shortest.rs",
        "examples/opentelemetry/src/lib.rs",
    ],
    "python": ["sdk/python/tests/manual.py", "sdk/python/tests/apps/patterns.py"],
    "ts": ["sdk/typescript/test/manual.ts"],
}
ALIASES = {"rs": "rust", "py": "python", "typescript": "ts", "javascript": "ts", "js": "ts"}
QUICK_STARTS = {"docs/learning/python.md", "docs/learning/typescript.md"}
PAGES_THAT_RUN = ("docs/learning/getting-started.md", "docs/learning/first-workflow.md", "docs/operating/traces.md")
QUICK_START = re.compile(r"^## Test the shop$.*?(?=^## )", re.DOTALL | re.MULTILINE)
BLOCK = re.compile(r"^ *```(\w*)([^\n]*)\n(.*?)^ *```$", re.DOTALL | re.MULTILINE)


def normalised(code: str, language: str) -> str:
    """The tokens between spaces, without comments and without the trailing commas that a formatter adds."""
    code = re.sub(r"(?<!\S)#.*" if language == "python" else r"(?<!\S)//.*", "", code)
    code = re.sub(r",(?=\s*[)\]}])", "", code)
    return " ".join(["", *re.findall(r"\w+|\S", code), ""])


def problems_of(page: str, sources: dict[str, str]) -> Iterator[str]:
    text = (ROOT / page).read_text(encoding="utf-8")
    if page in QUICK_STARTS:
        text = QUICK_START.sub(lambda section: "\n" * section[0].count("\n"), text)
    blocks = [block for block in BLOCK.finditer(text) if block[1] in SOURCES or block[1] in ALIASES]
    for block in blocks:
        language = ALIASES.get(block[1], block[1])
        line = text.count("\n", 0, block.start(3)) + 1
        if "ignore" in block[2]:
            if block is blocks[0]:
                yield f"{page}:{line}: the first example of a page must be checked; remove `ignore`"
            continue
        for paragraph in block[3].split("\n\n"):
            if normalised(paragraph, language) not in sources[language]:
                yield f"{page}:{line}: no checked source has this code; put it into {SOURCES[language][0]}"
            line += paragraph.count("\n") + 2


def main() -> int:
    parser_of(__doc__).parse_args()
    sources = {
        language: "".join(normalised((ROOT / file).read_text(encoding="utf-8"), language) for file in files)
        for language, files in SOURCES.items()
    }
    for label, _, code in BLOCK.findall("".join((ROOT / page).read_text(encoding="utf-8") for page in PAGES_THAT_RUN)):
        if (language := ALIASES.get(label, label)) in ("python", "ts"):
            sources[language] += normalised(code, language)
    pages = ["README.md", *sorted(page.relative_to(ROOT).as_posix() for page in ROOT.glob("docs/**/*.md"))]
    problems = [problem for page in pages if not page.startswith("docs/internals/") for problem in problems_of(page, sources)]
    for problem in problems:
        print(problem, file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
