"""The command line that the checks of both SDKs share."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from ..arguments import absolute, add_parts, parser_of, require_program

PARTS_WITHOUT_PROGRAM = {"install", "types"}


@dataclass(frozen=True)
class Options:
    funk: Path
    chaos: bool

    def workflow_flags(self) -> list[str]:
        """The flags of `programs.workflows`."""
        return ["--funk", str(self.funk), *(["--chaos"] if self.chaos else [])]


Part = Callable[[Options], object]


def parse(description: str | None, parts: Mapping[str, Part], default: Collection[str]) -> tuple[Options, list[str]]:
    """The options, and the names of the parts to run."""
    parser = parser_of(description)
    parser.add_argument("funk", type=absolute, metavar="FUNK", help="the path of the program; for `install` and `types` it need not exist")
    add_parts(parser, parts, default)
    parser.add_argument("--chaos", action="store_true", help="adds the runs under chaos to `workflows` and `quickstart`")
    arguments = parser.parse_intermixed_args()
    if not PARTS_WITHOUT_PROGRAM.issuperset(arguments.parts):
        require_program(parser, arguments.funk)
    return Options(arguments.funk, arguments.chaos), arguments.parts
