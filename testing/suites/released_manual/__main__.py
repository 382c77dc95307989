"""Builds and runs the programs of the last release's manual on the working tree. Without a PART it runs all:

  rust         the README's shop, the tutorial, and the examples that the manual links to; the manual's excerpts are compiled
  python       the quick start, the shop of *Getting started* and the examples; mypy checks the manual's excerpts
  typescript   the same, with tsc
  proxy        the programs without an SDK, behind the manual's command

The programs come from git. Their only changes are the changelog's upgrade steps, which steps.py has as exact edits.
The examples with gRPC and OpenTelemetry are left out, because the workspace's build lacks their dependencies.
"""

from ..arguments import absolute, add_parts, parser_of, require_program
from ..folders import scratch_folder
from ..project import LAST_RELEASE, export_commit
from . import proxied, rust, steps

PARTS = {"rust": rust.check, "python": proxied.check_python, "typescript": proxied.check_typescript, "proxy": proxied.check_without_sdk}


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("funk", type=absolute, metavar="FUNK", help="the path of today's program")
    add_parts(parser, PARTS)
    arguments = parser.parse_args()
    require_program(parser, arguments.funk)
    with scratch_folder() as tree:
        export_commit(LAST_RELEASE, tree)
        steps.apply(tree)
        for part in arguments.parts:
            PARTS[part](tree, arguments.funk)


main()
