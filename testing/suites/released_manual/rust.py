"""The Rust programs. rustc links them with the libraries that `cargo test` has built, so the core is not compiled again.

Those libraries have all features. `.ci/full packages` builds programs with only their own features, outside the workspace.
"""

import json
import re
import sys
from collections import defaultdict
from pathlib import Path

from ..commands import Argument, expect, output, run
from ..folders import write_files
from ..ports import reserve
from ..processes import until
from ..project import ROOT
from .exchanges import CARTS, MAILS, Exchange, make_all, workplace

CRATES = (
    *("funk", "funk_cluster", "funk_config", "funk_http", "funk_quic", "funk_sim", "funk_state"),
    *("axum", "bytes", "clap", "futures_util", "serde", "serde_json", "tokio", "tower", "tracing_subscriber"),
)

# The tests that the manual shows, and its excerpts, which are only compiled.
TESTS = """\
#[path = "examples/invoices/main.rs"]
mod invoices;
#[path = "tests/cluster/manual.rs"]
mod manual;
#[path = "examples/shop.rs"]
mod shop;
#[path = "examples/tutorial.rs"]
mod tutorial;
"""
TEST_COUNT = 4

# Programs that end by themselves, with their arguments and a text that they print.
COMMANDS = {
    "cli/examples/shortest.rs": ((), "hello world, from the owner of shard "),
    "cli/examples/counter.rs": ((), "3 apples"),
    "core/examples/clusterfunk.rs": ((), "was removed, and has stopped"),
    "state/examples/transfer.rs": (("1",), "seed 0: "),
}
# Nodes that print a text, and then run until they are stopped.
NODES = {"cluster/examples/invoices/main.rs": "ann gets "}
# It did not start in the release either: its argument `name` has the id of the flag --name.
ONLY_COMPILED = "config/examples/configured.rs"
# Each runs as the first of three local nodes.
SERVERS = {
    "cluster/examples/shop.rs": CARTS,
    "cluster/examples/mail.rs": MAILS,
    "http/examples/carts.rs": [Exchange("PUT", "/carts/ann", "figs", "200 figs"), Exchange("GET", "/carts/ann", "", "200 figs")],
    # The route's own response to a request that is no WebSocket.
    "http/examples/chat.rs": [Exchange("GET", "/rooms/lobby", "", "400 .*upgrade")],
    "state/examples/chatroom/main.rs": [
        Exchange("POST", "/rooms/lobby/posts", '{"author": "ann", "text": "hello"}', "200"),
        Exchange("GET", "/rooms/lobby/before/9", "", '200 .*"text":"hello"'),
    ],
    "state/examples/orders.rs": [
        Exchange("POST", "/orders/17", '{"item": "tea", "seconds_to_pay": 3600}', "20"),
        Exchange("POST", "/orders/17/payment", "card", "200 true"),
        Exchange("GET", "/warehouses/main", "", '200 .*"shipped":1'),
    ],
}
HTTP_PORT = 8081
LOCAL_PORTS = (7401, 7402, 7403, HTTP_PORT, 9081)


def library_flags() -> list[str]:
    """The flags with which rustc finds the workspace's libraries."""
    # Without --package, an example selects the features of the tests.
    said = output("cargo", "build", "--quiet", "--locked", "--example", "shop", "--message-format", "json-render-diagnostics", cwd=ROOT)
    libraries, folders = defaultdict[str, set[str]](set), set[Path]()
    for message in map(json.loads, said.splitlines()):
        if message["reason"] == "compiler-artifact" and {"lib", "proc-macro"}.intersection(message["target"]["kind"]):
            libraries[message["target"]["name"]].update(file for file in message["filenames"] if file.endswith(".rlib"))
            folders.update(Path(file).parent for file in message["filenames"])
    for crate in CRATES:
        expect(len(libraries[crate]) == 1, f"the workspace must build the crate {crate} exactly once, but has {sorted(libraries[crate])}")
    return [*(f"--extern={crate}={libraries[crate].pop()}" for crate in CRATES), *(f"-Ldependency={folder}" for folder in sorted(folders))]


class Compiler:
    def __init__(self, tree: Path) -> None:
        self.tree, self.libraries = tree, library_flags()

    def build(self, source: str, *flags: Argument) -> Path:
        program = (self.tree / source).with_suffix("")
        # A warning, such as that of a deprecation, does not stop a program from working.
        common = ("--edition=2024", "--cfg=tokio_unstable", "--cap-lints=allow", "--crate-name=released")
        run("rustc", *common, *flags, "-o", program, self.tree / source, *self.libraries, cwd=ROOT)
        return program


def run_tests(compiler: Compiler) -> None:
    # The second file has tests of funk itself, which the example includes.
    write_files(compiler.tree / "cluster", {"manual_tests.rs": TESTS, "tests/cluster/invoices/planted_bugs.rs": ""})
    said = output(compiler.build("cluster/manual_tests.rs", "--test"), cwd=compiler.tree, env={"FUNK_SIM_SEEDS": "0..2"})
    expect(re.search(rf"^test result: ok\. {TEST_COUNT} passed", said, re.MULTILINE), f"{TEST_COUNT} tests must run:\n{said}")
    print("the tests of the README, of the tutorial and of the invoices pass", flush=True)


def check(tree: Path, _: Path) -> None:
    compiler = Compiler(tree)
    run_tests(compiler)
    compiler.build(ONLY_COMPILED, "--emit=metadata")
    for source, (arguments, text) in COMMANDS.items():
        with workplace(tree) as processes:
            process = processes.spawn("program", [compiler.build(source), *arguments], cwd=processes.folder)
            until(f"{source} to end", lambda: process.poll() is not None)
            expect(process.returncode == 0 and text in processes.log("program"), f"{source} must print `{text}`, and succeed")
            print(f"{source} prints what it did", flush=True)
    for source, text in NODES.items():
        with workplace(tree) as processes:
            processes.spawn("program", [compiler.build(source)], {"FUNK_LISTEN": f"127.0.0.1:{processes.port()}"}, processes.folder)
            processes.until(f"{source} to print `{text}`", lambda: text in processes.log("program"))
            print(f"{source} prints what it did", flush=True)
    for source, exchanges in SERVERS.items():
        program = compiler.build(source)
        with workplace(tree) as processes:
            for port in LOCAL_PORTS:
                until(f"port {port} to be free", lambda: reserve(port, processes))
            # An `App` takes its number from the variable. The other programs default to 1.
            processes.spawn("program", [program], {"FUNK_LOCAL_NODE": "1"} if source.startswith("cluster/") else {}, processes.folder)
            make_all(source, processes, HTTP_PORT, exchanges)
    # The release's own script knows the scenarios of this example.
    run(sys.executable, tree / ".ci/tool", "programs.workflows", compiler.build("cluster/examples/workflows.rs"), cwd=tree)
