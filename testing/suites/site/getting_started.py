"""Follows docs/learning/getting-started.md word for word, in a copy of the repository. Without a PART it runs all:

  rust, python, typescript   the page's blocks for that language, and the blocks for all languages

Each request must print the JSON in its comment, and the cart must get a new owner. The page's ports must be free, so the check waits for them.

Only the page's two slow builds are replaced, by programs that the workspace has built. FUNK stands in for the build of funk-cli.
The program of --shop stands in for the build of the Rust project, if that has the code and the dependencies of the README's shop.
`.ci/full packages` compiles those outside the workspace. Without --shop, the project is compiled here.
"""

import os
import re
import shlex
import shutil
import signal
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..arguments import absolute, add_parts, parser_of, require_program
from ..commands import expect
from ..folders import write_files
from ..ports import reserve
from ..processes import Process, Processes, until
from ..project import ROOT
from ..release.stage import copy_tracked_files
from ..tools import provide
from .blocks import BLOCK, blocks

PAGE = ROOT / "docs/learning/getting-started.md"
LANGUAGES = ("rust", "python", "typescript")
PORTS = (7401, 7402, 7403, 8080, 8081, 8082, 8083, 8090, 9081, 9082, 9083)
# The start of a paragraph that begins a tab, as in tabs.js.
TAB = re.compile(r"In (Rust|Python|TypeScript)(?: and (Rust|Python|TypeScript))?\b")
FILE_NAME = re.compile(r"Save \w+ as `(.+)`:$")
RESPONSE = re.compile(r"^curl .* # (\{.*\})$", re.MULTILINE)
# What `funk dev` prints once all nodes serve.
READY = "http://127.0.0.1:8080"
# The page gives this command in its text, beside the Ctrl-C that stops `funk dev`.
STOP_NODES = "kill $(jobs -pr)"
# The responses would be the same if the page's commands had missed the owner. `owner` and `cart` are the page's variables.
EXPECT_NEW_OWNER = '''[[ $owner == [1-3] && $(curl -si $cart) == *"funk-owner: n"[!$owner]* ]] || { echo "n$owner was not killed"; exit 1; }\n'''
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
        expect(names, f"{PAGE} does not say where to save this block:\n{self.code}")
        return f"printf %s {shlex.quote(self.code)} > {names[0]}\n"


def blocks_of_page() -> Iterator[Block]:
    text, end, introduction = PAGE.read_text(encoding="utf-8"), 0, ""
    for block in BLOCK.finditer(text):
        introduction = text[end : block.start()].strip().rpartition("\n\n")[2] or introduction
        end = block.end()
        yield Block(introduction, block[1], block[2])


def write_cargo(folder: Path, funk: Path, shop: Path | None) -> None:
    """Writes a `cargo` that links the built programs in place of the slow builds. It passes all other commands on."""

    def link(arguments: str, program: Path, path: str) -> str:
        return f'[ "$*" != "{arguments}" ] || {{ mkdir -p {Path(path).parent} && exec ln -s {shlex.quote(str(program))} {path}; }}\n'

    script = "#!/bin/sh\n" + link("build --bin funk", funk, "target/debug/funk")
    if shop:
        script += link("build", shop, "target/debug/shop")
    write_files(folder, {"cargo": f'{script}exec {shlex.quote(str(shutil.which("cargo")))} "$@"\n'})
    (folder / "cargo").chmod(0o755)


def dependencies(manifest: str) -> dict[str, Any]:
    """The path or else the version of each dependency, with its features."""
    entries = {name: {"version": entry} if isinstance(entry, str) else entry for name, entry in tomllib.loads(manifest)["dependencies"].items()}
    return {name: (entry.get("path") or entry["version"], set(entry.get("features", []))) for name, entry in entries.items()}


def expect_shop_of_readme(project: Path) -> None:
    readme = ROOT / "README.md"
    code, _, _ = blocks(readme, "rust")[0].partition("\n#[tokio::test")
    expect((project / "src/main.rs").read_text() == code, f"{PAGE} must show the README's program, without its test")
    added, shown = dependencies((project / "Cargo.toml").read_text()), dependencies(blocks(readme, "toml")[0])
    expect(added == shown, f"the page's commands add {added}, but the README has {shown}")


def open_terminal(processes: Processes, name: str, commands: str) -> Process:
    # The nodes of the Rust program are jobs of the shell. The trap ends them if a command fails.
    return processes.spawn(name, ["bash", "-ec", f"trap 'kill -9 $(jobs -pr) 2> /dev/null || true' EXIT\n{commands}"], cwd=processes.folder / "funk")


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
    expect_success(open_terminal(processes, "requests", "".join(commands[split:])))
    os.killpg(first.pid, signal.SIGINT)
    expect_success(first)


def follow(language: str, funk: Path, shop: Path | None) -> None:
    commands = [block.as_commands() for block in blocks_of_page() if block.is_for(language)]
    commands[-1] += EXPECT_NEW_OWNER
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
            expect(f"`{STOP_NODES}`" in PAGE.read_text(encoding="utf-8"), f"{PAGE} no longer stops the nodes with `{STOP_NODES}`")
            expect_success(open_terminal(processes, "requests", f"{''.join(commands)}{STOP_NODES}\nwait\n"))
            expect_shop_of_readme(processes.folder / "shop")
        else:
            run_beside_funk_dev(processes, commands)
        promised, printed = RESPONSE.findall("".join(commands)), re.findall(r'\{"items".*?\}', processes.log("requests"))
        expect(promised and printed == promised, f"the page promises the responses {promised}, but the commands have printed {printed}")
        print(f"{language}: {len(commands)} blocks have run, and {len(printed)} responses are as the page says")


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("funk", type=absolute, metavar="FUNK", help="the path of the program")
    parser.add_argument("--shop", type=absolute, metavar="PROGRAM", help="a build of cluster/examples/shop.rs")
    add_parts(parser, LANGUAGES)
    arguments = parser.parse_intermixed_args()
    for program in filter(None, (arguments.funk, arguments.shop)):
        require_program(parser, program)
    provide("curl", "npm", "readelf")
    for language in arguments.parts:
        follow(language, arguments.funk, arguments.shop)


if __name__ == "__main__":
    main()
