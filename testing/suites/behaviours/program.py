"""One of the programs on a node of its own, as the entries see it."""

import json
import re
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

from ..client import Response, request
from ..cluster import Cluster
from ..commands import Argument, expect

# The least that the proxy accepts.
RECEIPT_SECONDS = 30
# These mean that the table or the program is wrong, and not that funk has refused something.
MISTAKES = (400, 404, 405)


class Loud(Exception):
    """The program has got an error. That passes where an entry allows it."""


class Program:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        [self.node] = cluster.add()
        self.shared = cluster.folder / "shared"
        self.shared.mkdir()
        cluster.settings |= {"bootstrap-expect": "1", "shards": "16", "failover": "3"}
        cluster.environment["SHARED"] = self.shared
        if cluster.program:
            cluster.environment["FUNK_STATE_URL_FILE"] = cluster.folder / "state-url"

    def deploy(self, release: int) -> None:
        if self.node.proxies:
            self.cluster.stop(self.node)
        self.cluster.environment["RELEASE"] = str(release)
        self.cluster.start(self.node)

    def send(self, line: str, *headers: str, body: str = "") -> Response:
        """`line` is a method and a path."""
        method, path = line.split()
        return request(self.node.port, path, ["Content-Type: text/plain", *headers], method, body)

    def do(self, line: str, *headers: str, body: str = "") -> Any:
        """The JSON of the response. Raises `Loud` after an error."""
        response = self.send(line, *headers, body=body)
        failure = f"{line} got {response.status} {response.text[:200]}"
        if response.status >= 400 and response.status not in MISTAKES:
            raise Loud(failure)
        expect(response.status == 200, failure)
        return json.loads(response.text or "null")

    def cents(self, key: str) -> int:
        return int(self.do(f"GET /accounts/{key}"))

    def outage(self, key: str) -> Path:
        """While this file exists, the outside service fails for the key."""
        return self.shared / f"{key}.down"

    def tries(self, key: str) -> int:
        """How often the program has called the outside service for the key."""
        file = self.shared / f"{key}.tries"
        return file.read_text().count("\n") if file.exists() else 0

    def conditions(self) -> str:
        return json.dumps(json.loads(self.node.probe("/status") or "{}").get("conditions"))

    def ask(self, *words: Argument) -> str:
        """The output of `funk state`. A command gives up after a second without an answer, which a busy machine can take."""

        def attempt() -> CompletedProcess[str] | None:
            done = self.cluster.attempt("state", *words)
            return None if "no node could be reached" in done.stderr else done

        done = self.cluster.until("a node that answers", attempt)
        expect(done.returncode == 0, f"funk state {words}: {done.stdout}{done.stderr}")
        return done.stdout

    def edit(self, key: str, pattern: str, replacement: str) -> None:
        """Edits an account or its messages, as an operator does."""
        exported = self.ask("get", "account", key) + self.ask("messages", "account", key, "--json")
        lines, count = re.subn(pattern, replacement, exported)
        expect(count == 1, f"{pattern} matches {count} times in {lines}")
        (file := self.shared / f"{key}.jsonl").write_text(lines)
        self.ask("import", file)
