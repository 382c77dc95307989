"""Uses the console in Chromium, against three proxies with TLS. Without a PART it runs the test:

  test          fifty failed jobs are found, understood and resumed; markup in every field; the read-only mode; an outage
  screenshots   writes the two pictures of docs/operating/console.md. With FUNK_SCREENSHOTS=DIR, it also leaves one of each view there
"""

from pathlib import Path

from ..arguments import absolute, add_parts, parser_of, require_program
from ..project import ROOT
from .shop import running

SHARDS = 16


def test(funk: Path) -> None:
    with running(funk, SHARDS, "--feed", "16") as shop:
        shop.browse("page.test.mjs", reader=shop.console("reader"), writer=shop.console("writer", "--allow-changes"))


def screenshots(funk: Path) -> None:
    with running(funk, SHARDS, "--feed", "16") as shop:
        shop.browse("screenshots.mjs", writer=shop.console("writer", "--allow-changes"), manual=str(ROOT / "docs/operating"))


PARTS = {"test": test, "screenshots": screenshots}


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
