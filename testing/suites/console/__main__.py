"""Uses the console in Chromium, against three proxies with TLS. Without a PART it runs the test:

  test          failed jobs are resumed; changes reach exactly the jobs that were shown; commands in four shells; each view; an outage
  postgresql    the same, with the entities in PostgreSQL
  screenshots   writes the two pictures of docs/operating/console.md. With FUNK_SCREENSHOTS=DIR, it also leaves one of each view there
"""

from collections.abc import Callable
from pathlib import Path

from ..arguments import absolute, add_parts, parser_of, require_program
from ..project import ROOT
from ..tools import provide
from .shop import running

SHARDS = 16


def test(funk: Path, on_postgresql: bool = False) -> None:
    provide("dash", "zsh", "fish")
    with running(funk, SHARDS, "--feed", "16", on_postgresql=on_postgresql) as shop:
        consoles = {"reader": shop.console("reader"), "writer": shop.console("writer", "--allow-changes")}
        # The first counts all jobs, so it needs a new cluster.
        for script in ("page.test.mjs", "views.test.mjs", "changes.test.mjs"):
            shop.browse(script, **consoles)


def screenshots(funk: Path) -> None:
    with running(funk, SHARDS, "--feed", "16") as shop:
        shop.browse("screenshots.mjs", writer=shop.console("writer", "--allow-changes"), manual=str(ROOT / "docs/operating"))


PARTS: dict[str, Callable[[Path], None]] = {"test": test, "postgresql": lambda funk: test(funk, on_postgresql=True), "screenshots": screenshots}


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("funk", type=absolute, help="the program")
    add_parts(parser, PARTS, default=["test"])
    options = parser.parse_args()
    require_program(parser, options.funk)
    for part in options.parts:
        PARTS[part](options.funk)


if __name__ == "__main__":
    main()
