"""Runs the commands of a page as its reader would, in a copy of the repository. The page's ports must be free, so it waits for them.

Only the slow builds are replaced, by programs that the workspace has built.
"""

import os
import re
import shlex
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from ..arguments import absolute, add_parts, parser_of, require_program
from ..commands import expect
from ..folders import write_files
from ..ports import reserve
from ..processes import Process, Processes, until
from ..project import ROOT
from ..release.stage import copy_tracked_files
from ..tools import provide
from .blocks import BLOCK

GETTING_STARTED = ROOT / "docs/learning/getting-started.md"
LANGUAGES = ("rust", "python", "typescript")
PORTS = (7400, 7401, 7402, 7403, 8080, 8081, 8082, 8083, 8090, 9081, 9082, 9083)
# The start of a paragraph that begins a tab, as in tabs.js.
TAB = re.compile(r"In (Rust|Python|TypeScript)(?: and (Rust|Python|TypeScript))?\b")
FILE_NAME = re.compile(r"[Ss]ave \w+ as `(.+)`:$")
# What `funk dev` prints once all nodes serve.
READY = "http://127.0.0.1:8080"
# *Getting started* gives this command in its text, beside the Ctrl-C that stops `funk dev`.
STOP_NODES = "kill $(jobs -pr)"
# Only a hang takes so many seconds, even if the Rust project is compiled.
TIMEOUT = 1800


@dataclass(frozen=True)
class Block:
    # The last paragraph before it.
    introduction: str
    label: str
    code: str

    def is_for(self, language: str) -> bool:
        tab = TAB.match(self.introduction)
        return not tab or language in tab[0].lower().split()

    def as_commands(self) -> str:
        """The commands of a block of shell, or a command that saves any other block."""
        if self.label == "sh":
            return self.code
        names = FILE_NAME.findall(self.introduction)
        expect(names, f"the page does not say where to save this block:\n{self.code}")
        return f"printf %s {shlex.quote(self.code)} > {names[0]}\n"


def commands_of(page: Path, language: str) -> list[str]:
    """The commands of each block that is for this language, or for all. A block of `text` shows output."""
    text, end, introduction, commands = page.read_text(encoding="utf-8"), 0, "", []
    for found in BLOCK.finditer(text):
        introduction = text[end : found.start()].strip().rpartition("\n\n")[2] or introduction
        end = found.end()
        block = Block(introduction, found[1], found[2])
        if block.label != "text" and block.is_for(language):
            commands.append(block.as_commands())
    return commands


def write_cargo(folder: Path, funk: Path, shop: Path | None) -> None:
    """Writes a `cargo` that links the built programs in place of the slow builds. It passes all other commands on."""

    def link(arguments: str, program: Path, path: str) -> str:
        return f'[ "$*" != "{arguments}" ] || {{ mkdir -p {Path(path).parent} && exec ln -s {shlex.quote(str(program))} {path}; }}\n'

    script = "#!/bin/sh\n" + link("build --bin funk", funk, "target/debug/funk")
    if shop:
        script += link("build", shop, "target/debug/shop")
    write_files(folder, {"cargo": f'{script}exec {shlex.quote(str(shutil.which("cargo")))} "$@"\n'})
    (folder / "cargo").chmod(0o755)


def open_terminal(processes: Processes, name: str, commands: str, folder: str = "funk") -> Process:
    # The nodes of the Rust program are jobs of the shell. The trap ends them if a command fails.
    return processes.spawn(name, ["bash", "-ec", f"trap 'kill -9 $(jobs -pr) 2> /dev/null || true' EXIT\n{commands}"], cwd=processes.folder / folder)


def expect_success(terminal: Process) -> None:
    terminal.is_watched = False
    until("the commands to end", lambda: terminal.poll() is not None, TIMEOUT)
    expect(terminal.returncode == 0, f"a command has exited with status {terminal.returncode}")


def run_beside_funk_dev(processes: Processes, commands: list[str]) -> None:
    """Runs the blocks up to `funk dev` in the first terminal, and the others in a second one. Then it presses Ctrl-C in the first."""
    split = 1 + next(position for position, block in enumerate(commands) if "funk dev " in block)
    # With this trap, the shell waits for `funk dev` after Ctrl-C, and takes its status.
    first = open_terminal(processes, "first terminal", "trap : INT\n" + "".join(commands[:split]))
    processes.until("`funk dev` to serve", lambda: READY in processes.log("first terminal"))
    expect_success(open_terminal(processes, "requests", "".join(commands[split:]), "shop"))
    os.killpg(first.pid, signal.SIGINT)
    expect_success(first)


@contextmanager
def followed(commands: list[str], language: str, funk: Path, shop: Path | None) -> Iterator[tuple[Path, str]]:
    """Runs the commands, and stops the nodes. Yields the project's folder, and what the reader's terminal has printed."""
    with Processes(timeout=TIMEOUT) as processes:
        for port in PORTS:
            until(f"port {port} to be free", lambda: reserve(port, processes))
        copy_tracked_files(processes.folder / "funk")
        write_cargo(processes.folder / "bin", funk, shop)
        # The page expects a build in the project's own folder.
        processes.environment.pop("CARGO_TARGET_DIR", None)
        processes.environment.update(
            PATH=f"{processes.folder / 'bin'}{os.pathsep}{os.environ['PATH']}",
            # A node without certificates keeps an authority in the user's data directory.
            XDG_DATA_HOME=processes.folder / "data",
            # Compiling only the modules that are imported saves half of the installation's time.
            PIP_COMPILE="false",
            npm_config_audit="false",
            npm_config_update_notifier="false",
        )
        if language == "rust":
            expect(f"`{STOP_NODES}`" in GETTING_STARTED.read_text(encoding="utf-8"), f"the manual no longer stops the nodes with `{STOP_NODES}`")
            expect_success(open_terminal(processes, "requests", f"{''.join(commands)}{STOP_NODES}\nwait\n"))
        else:
            run_beside_funk_dev(processes, commands)
        yield processes.folder / "shop", processes.log("requests")


def main(description: str, follow: Callable[[str, Path, Path | None], None]) -> None:
    parser = parser_of(description)
    parser.add_argument("funk", type=absolute, metavar="FUNK", help="the path of the program")
    parser.add_argument("--shop", type=absolute, metavar="PROGRAM", help="a build of the page's Rust program")
    add_parts(parser, LANGUAGES)
    arguments = parser.parse_intermixed_args()
    for program in filter(None, (arguments.funk, arguments.shop)):
        require_program(parser, program)
    provide("curl", "npm", "readelf")
    for language in arguments.parts:
        follow(language, arguments.funk, arguments.shop)
