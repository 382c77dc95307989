"""Follows docs/learning/first-workflow.md word for word, in the project of *Getting started*. Without a PART it runs all:

  rust, python, typescript   the page's blocks for that language, and the blocks for all languages

Only the step that the kill has cut off may run twice. The console must show the waiting run, and the result must be the page's.

FUNK stands in for the build of funk-cli, and the program of --shop for that of the Rust project. Without --shop, the project is compiled here.
"""

import re
from pathlib import Path

from ..commands import expect
from ..project import ROOT
from .terminals import GETTING_STARTED, commands_of, followed, main

PAGE = ROOT / "docs/learning/first-workflow.md"
EXAMPLE = ROOT / "cluster/examples/first_workflow.rs"
WORK = re.compile(r"charge on (n\d)\npack on \1\npack on (?!\1)n\d\n")
RESULT = re.compile(r"^curl .* # (.+)$", re.MULTILINE)
# Commands that print the token of the console, and its port.
CONSOLES = {"rust": ("sed -n 's/.*#token=//p' console.log", 7400), "sdk": ("basename $(cat .funk-dev/console)", 8090)}


def await_run_in_console(language: str) -> str:
    """Commands that ask the console for its waiting jobs, as its page does."""
    token, port = CONSOLES.get(language, CONSOLES["sdk"])
    request = f'curl -s -H "authorization: Bearer $({token})" "127.0.0.1:{port}/api/jobs?list=waiting&filter=%7B%7D"'
    return f"for _ in $(seq 120); do {request} | grep -qF $run && break; sleep 1; done\n{request} | grep -F $run | grep address\n"


def follow(language: str, funk: Path, shop: Path | None) -> None:
    *earlier, last = commands_of(PAGE, language)
    create_project = commands_of(GETTING_STARTED, language)[0]
    commands = [create_project, *earlier, await_run_in_console(language), last]
    with followed(commands, language, funk, shop) as (project, output):
        if language == "rust":
            _lints, _, program = EXAMPLE.read_text().partition("\n\n")
            expect((project / "src/main.rs").read_text() == program, f"{PAGE} must show all of {EXAMPLE}")
        work, [result] = (project / "work.log").read_text(), RESULT.findall(last)
        expect(WORK.fullmatch(work), f"only `pack` should have run again, on another node:\n{work}")
        expect(result in output, f"the page promises {result!r}, but the commands have printed:\n{output}")
        print(f"{language}: the run has outlasted a kill inside a step, and has returned {result!r}")


if __name__ == "__main__":
    main(__doc__, follow)
