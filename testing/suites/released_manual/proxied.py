"""The programs that run behind today's proxy: in Python and TypeScript on today's SDKs, and those without an SDK."""

import json
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from ..commands import Argument, expect, run
from ..folders import copy_into, remove, write_files
from ..project import ROOT
from ..sdks import python, typescript
from ..sdks.options import Options
from ..site.blocks import block_beginning, blocks
from ..tools import locked
from .exchanges import CARTS, MAILS, Exchange, make_all, workplace

GETTING_STARTED = "docs/learning/getting-started.md"
TYPESCRIPT_EXCERPTS = {"extends": "../tsconfig.json", "compilerOptions": {"noEmit": True, "rootDir": "."}, "include": ["manual.ts"]}
# For each program without an SDK: its interpreter, the further flags that it asks of the proxy, and its requests.
WITHOUT_SDK = {
    "examples/python/counters.py": (sys.executable, "", [Exchange("POST", "/counters/ann", "", f"200 {count}$") for count in (1, 2)]),
    "examples/javascript/carts.mjs": (
        "node",
        "--timer /expire",
        [Exchange("POST", "/carts/ann", "figs", r'200 \["figs"\]'), Exchange("GET", "/carts/ann", "", r'200 \["figs"\]')],
    ),
    "examples/python/rooms.py": (
        sys.executable,
        "--acquire /acquire --release /release --prepare /prepare --export /export --import /import",
        [Exchange("POST", "/rooms/lobby", "", f"200 {count}$") for count in (1, 2)],
    ),
}


def serve_with_funk_dev(tree: Path, funk: Path, folder: Path, command: Sequence[Argument], exchanges: Sequence[Exchange]) -> None:
    with workplace(tree) as processes:
        port = processes.port()
        flags: list[Argument] = ["--http", f"127.0.0.1:{port}", "--data-dir", processes.folder / "data", "--hang-timeout", "60"]
        dev = processes.spawn("dev", [funk, "dev", *flags, "--", *command], {"FUNK_SHARDS": "16"}, folder)
        # Only `funk dev` can stop the nodes that it has started.
        processes.callback(dev.stop)
        make_all(shlex.join(map(str, command[:2])), processes, port, exchanges)


def check_python(tree: Path, funk: Path) -> None:
    python.prepare(Options(funk, chaos=False))
    page, project, examples = tree / "docs/learning/python.md", tree / "python-project", tree / "examples/python"
    write_files(project, {name: block_beginning(page, f"# {name}") for name in ("counter.py", "test_counter.py")})
    write_files(project, {"shop.py": blocks(tree / GETTING_STARTED, "python")[0]})

    # Away from the release's own copy of the SDK.
    copy_into(tree / "python-excerpts", [tree / "sdk/python/tests" / name for name in ("manual.py", "apps/patterns.py")])
    settings = ("--config-file", ROOT / "sdk/python/pyproject.toml", "--cache-dir", python.TOOLS / "mypy-released-manual")
    run("mypy", *settings, "manual.py", "patterns.py", cwd=tree / "python-excerpts")

    for folder in (project, *sorted({test.parent for test in examples.glob("*/test_*.py")})):
        run("pytest", "--timeout", "600", cwd=folder)
    serve_with_funk_dev(tree, funk, project, python.uvicorn("shop"), CARTS)
    serve_with_funk_dev(tree, funk, examples / "mail", python.uvicorn("mail"), MAILS)


def typescript_example(copy: typescript.Copy, tree: Path, name: str) -> Path:
    """Puts an example of the release beside today's SDK, with the packages of today's example. Returns its folder."""
    folder = copy.example(name)
    remove(folder / "dist", folder / ".funk-dev")
    copy_into(folder, [file for file in (tree / name).iterdir() if file.name != "package-lock.json"])
    return folder


def check_typescript(tree: Path, funk: Path) -> None:
    variables = {"FUNK_PROGRAM": str(funk), "FUNK_SHARDS": "16"}
    with locked("sdk-typescript-released-manual"):
        copy = typescript.Copy(typescript.TOOLS / "released-manual")
        copy.build()
        # npm does this only when it installs.
        (copy.sdk / "dist/launcher.js").chmod(0o755)

        # Inside a package, its own name can be imported.
        page, project = tree / "docs/learning/typescript.md", copy.sdk / "project"
        write_files(project, {name: block_beginning(page, f"// {name}") for name in ("counter.mjs", "counter.test.mjs")})
        write_files(project, {"shop.mjs": blocks(tree / GETTING_STARTED, "js")[0], "tsconfig.json": json.dumps(TYPESCRIPT_EXCERPTS)})
        copy_into(project, [tree / "sdk/typescript/test/manual.ts"])
        run(copy.sdk / "node_modules/.bin/tsc", "--project", project)
        run(*typescript.TIMEOUT, "node", "--test", "counter.test.mjs", cwd=project, env=variables)
        serve_with_funk_dev(tree, funk, project, ["node", "shop.mjs"], CARTS)

        examples = typescript_example(copy, tree, "examples/typescript")
        run("npm", "run", "--silent", "build", cwd=examples)
        serve_with_funk_dev(tree, funk, examples, ["node", "dist/mail.js"], MAILS)
        documents = typescript_example(copy, tree, "examples/javascript/documents")
        for folder, script in ((examples, "test:shop"), (examples, "test:room"), (documents, "test")):
            remove(folder / ".funk-dev")
            run(*typescript.TIMEOUT, "npm", "run", script, cwd=folder, env=variables)


def check_without_sdk(tree: Path, funk: Path) -> None:
    """Only the ports differ from those of the manual's command."""
    block = block_beginning(tree / "docs/building/proxy.md", "python3 examples/python/counters.py 3001 &")
    command = block.splitlines()[1].removesuffix(" &")
    expect(command.startswith("funk proxy "), f"the second line of this block must start the proxy:\n{block}")
    for source, (interpreter, flags, exchanges) in WITHOUT_SDK.items():
        with workplace(tree) as processes:
            port, program_port = processes.port(), processes.port()
            processes.spawn("program", [interpreter, tree / source, str(program_port)])
            words = f"{command} {flags}".replace(":8081 ", f":{port} ").replace(":3001 ", f":{program_port} ").split()
            processes.spawn("proxy", [funk, *words[1:]], cwd=processes.folder)
            make_all(source, processes, port, exchanges)
