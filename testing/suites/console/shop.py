"""Three proxies with TLS in front of shop.mjs, their consoles, and the scripts that use those in Chromium."""

import json
import re
import shutil
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path

from ..cluster import Cluster, Node
from ..commands import Argument, output, run
from ..jobs.proxies import software
from ..postgresql import start_postgresql
from ..processes import TIMEOUT, Command
from ..project import SUITES, ROOT, TARGET
from ..tools import node_packages, provide

HERE = Path(__file__).parent
BROWSER = TARGET / "console-browser"
ROUTES = {"order": "order", "payment": "order", "note": "note", "customer": "customer", "invoice": "invoice"}
ROUTES |= {"parcel": "parcel", "scan": "parcel", "label": "parcel", "doc": "doc", "row": "doc", "post": "doc", "zone": "zone"}
FLAGS = [*(word for path, kind in ROUTES.items() for word in ("--route", f"/{path}/{{key}} kind={kind}")), "--no-shedding"]
OPERATOR = "ops"


class Shop(Cluster):
    def issue_certificates(self) -> None:
        self.settings["tls"] = certificates = str(self.folder / "certs")
        output(self.funk, "ca", "init", certificates)
        for words in (*([node.name] for node in self.nodes), [OPERATOR, "--operator"]):
            output(self.funk, "ca", "issue", certificates, *words)

    def command(self, *words: Argument, via: Node | None = None) -> Command:
        return [*super().command(*words, via=via), "--cluster", self.settings["cluster"], "--tls", "certs", "--client", OPERATOR]

    def console(self, name: str, *flags: str) -> str:
        """Starts a console, and returns the URL with its token."""
        self.spawn(name, self.command("state", "console", "--http", "0", *flags), env={"TMPDIR": str(self.folder)})
        return self.until(f"the URL of {name}", lambda: re.search(r"http://\S+#token=\w{32}", self.log(name)))[0]

    def browse(self, script: str, **settings: object) -> None:
        """Runs a script of this folder. browser.mjs gives it the settings."""
        provide("chromium")
        node_packages(SUITES / "site", BROWSER)
        # Node looks for packages beside the script.
        for name in ("browser.mjs", "operator.mjs", script):
            shutil.copy(HERE / name, BROWSER)
        nodes = [{"port": node.port, "pid": node.proxy.pid} for node in self.nodes]
        settings |= {"chromium": shutil.which("chromium"), "folder": str(self.folder), "funk": str(self.funk), "nodes": nodes}
        settings["command"] = [str(word) for word in self.command()]
        run("node", "--test-reporter", "spec", BROWSER / script, cwd=ROOT, env={"SETTINGS": json.dumps(settings)})


@contextmanager
def running(funk: Path, shards: int, *flags: str, timeout: float = TIMEOUT, on_postgresql: bool = False) -> Iterator[Shop]:
    """Meanwhile the working directory is the cluster's, so that the commands on the page have a short path to the certificates."""
    with Shop(funk, (), *FLAGS, *flags, timeout=timeout) as shop, chdir(shop.folder):
        (shop.folder / "shared").mkdir()
        software(funk, "typescript", None, HERE / "shop.mjs").install(shop, 1)
        if on_postgresql:
            provide("postgresql")
        shop.settings["state"] = start_postgresql(shop) if on_postgresql else "log"
        shop.settings |= {"cluster": "shop", "shards": str(shards)}
        shop.add(3)
        shop.issue_certificates()
        shop.start(*shop.nodes)
        yield shop
