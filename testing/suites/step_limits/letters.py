"""Runs the example `letters` of one language, whose parent has 1,000 children under a limit. Without a PART it runs both:

  chaos       through kills, a pause and a restart, a parent gets each receipt once; a cancelled and a deleted one leave nothing running
  restore     a parent that is restored from a backup of its middle gets each receipt, and no letter is sent under a second id
"""

import itertools
import json
import shlex
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

from ..arguments import absolute, add_parts, parser_of, require_program
from ..client import Response, request, retried
from ..cluster import CallingCluster, Cluster
from ..commands import Variables, expect
from ..processes import Command, until
from ..programs.bank import launch_for_restore, lose_disks
from ..programs.workflows import Embedded
from ..tools import locked
from .provider import Provider, running_provider
from .targets import SETTINGS, Example, Target, embedded, proxied, python_example, typescript_example

LINES = 1_000
# In seconds: for the whole document, with an unoptimised program through faults.
PATIENCE = 900
# So many letters are sent before a parent is stopped, or backed up.
EARLY = 50

Start = Callable[[Variables, bool], AbstractContextManager[Target]]
numbers = itertools.count()


class Document:
    def __init__(self, ports: list[int], provider: Provider) -> None:
        self.ports, self.provider, self.earlier = ports, provider, len(provider.calls())
        self.key = f"d{next(numbers)}"
        text = "\n".join(f"{self.key} line {number}" for number in range(LINES))
        response = retried(ports, f"/documents/{self.key}", [f"Idempotency-Key: {self.key}", "Content-Type: text/plain"], "POST", text)
        expect(response.status == 200, f"the start of {self.key}: {response.status} {response.text}")
        self.run = response.text

    def ids(self, queue: str) -> set[str]:
        return {call.id for call in self.provider.calls()[self.earlier :] if call.tenant == queue}

    def await_first_letters(self) -> None:
        until("the first letters", lambda: len(self.ids("letters")) >= EARLY, PATIENCE)

    def outcome(self) -> Response:
        def ended() -> Response | None:
            response = request(self.ports[0], f"/documents/{self.key}/{self.run}")
            return response if response.status not in (502, 503, 504) else None

        return until(f"the end of {self.key}", ended, PATIENCE)

    def expect_all_receipts(self) -> None:
        response = self.outcome()
        expect(response.status == 200, f"{self.key}: {response.status} {response.text}")
        texts = {call.id: call.text for call in self.provider.calls()[self.earlier :]}
        expect(len(texts) == LINES, f"{LINES} letters were sent under {len(texts)} ids")
        sent = [texts.get(receipt.removeprefix("receipt-")) for receipt in json.loads(response.text)]
        expect(sent == [f"{self.key} line {number}" for number in range(LINES)], "the receipts are not those of the lines, in their order")


def expect_stopped(document: Document, target: Target) -> int:
    """Returns how many letters were recalled."""
    expect(document.outcome().status in (404, 500), "a parent that was stopped has a result")

    def has_no_job() -> bool:
        done = target.command("state", "jobs", "--json")
        return done.returncode == 0 and not done.stdout

    until("the end of all children", has_no_job, PATIENCE, interval=1)
    texts = {call.id: call.text for call in document.provider.calls()[document.earlier :] if call.tenant == "letters"}
    expect(len(set(texts.values())) == len(texts) < LINES, f"a parent that was stopped has sent {len(texts)} letters, or one of them twice")
    return len(document.ids("recalls"))


def chaos(start: Start) -> str:
    with running_provider() as provider, start(provider.variables, True) as target:
        rounds = recalled = 0
        while not rounds or target.is_chaos_pending():
            provider.set_delay(0.01)
            Document(target.ports, provider).expect_all_receipts()
            # All places are then taken when the parent stops.
            provider.set_delay(0.5)
            cancelled = Document(target.ports, provider)
            cancelled.await_first_letters()
            # The first command may have had its effect without a response.
            is_over = partial(request, target.ports[0], f"/documents/{cancelled.key}/{cancelled.run}")
            cancel = partial(target.command, "state", "cancel", "document", cancelled.key, "--job", "send-all")
            until("the cancellation", lambda: cancel().returncode == 0 or is_over().status == 500, PATIENCE)
            recalled += expect_stopped(cancelled, target)
            deleted = Document(target.ports, provider)
            deleted.await_first_letters()
            response = retried(target.ports, f"/documents/{deleted.key}", method="DELETE")
            expect(response.status == 200, f"the deletion: {response.status} {response.text}")
            recalled += expect_stopped(deleted, target)
            rounds += 1
        expect(recalled > 0, "no child has compensated")
        return f"{3 * rounds} parents of {LINES} children are exact through {target.count_faults()} faults; {recalled} letters were recalled"


def new_cluster(funk: Path, example: Example | Path) -> Cluster:
    if isinstance(example, Path):
        return Embedded(example, operator=funk)
    # Only `funk dev` replaces `{port}`.
    command = shlex.join(map(str, example.command)).replace("'{port}'", "$PORT")
    program: Command = ["sh", "-c", f'cd "$0" && exec {command}', example.folder]
    cluster = CallingCluster(funk, program, "--state", "log", "--route", "/documents/{key} kind=document")
    cluster.environment.update(example.variables)
    return cluster


def restore(funk: Path, example: Example | Path) -> str:
    with running_provider() as provider, new_cluster(funk, example) as cluster:
        cluster.environment.update({**SETTINGS, **provider.variables})
        cluster.start(*cluster.add(3))
        provider.set_delay(0.1)
        document = Document([node.port for node in cluster.nodes], provider)
        document.await_first_letters()
        cluster.ask("state", "backup", backup := cluster.folder / "letters.backup")
        saved = len(document.ids("letters"))
        expect(saved < LINES, "the parent has ended before its backup")
        provider.set_delay(0.01)
        document.expect_all_receipts()
        lose_disks(cluster)
        cluster.environment["FUNK_AWAIT_RESTORE"] = "true"
        launch_for_restore(cluster, *cluster.flags)
        calls = len(provider.calls())
        cluster.ask("state", "restore", backup, "--take-over")
        document.expect_all_receipts()
        repeats = len(provider.calls()) - calls
        expect(repeats >= LINES - saved - 10, f"only {repeats} letters were sent after the restore, so the backup was not from the middle")
        return f"a parent that was restored after {saved} of {LINES} letters is exact"


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("language", choices=["python", "typescript", "rust"])
    parser.add_argument("funk", type=absolute)
    parser.add_argument("--example", type=absolute, help="for Rust: the example `letters`")
    add_parts(parser, ["chaos", "restore"])
    options = parser.parse_intermixed_args()
    require_program(parser, options.funk)
    if (options.language == "rust") != bool(options.example):
        parser.error("--example is for Rust, which needs it")
    with locked(f"step-limits-{options.language}"):
        example = options.example or (python_example if options.language == "python" else typescript_example)("letters")
        start: Start = partial(embedded, options.funk, example) if isinstance(example, Path) else partial(proxied, options.funk, example)
        parts = {"chaos": partial(chaos, start), "restore": partial(restore, options.funk, example)}
        for name in options.parts:
            print(f"{options.language}: {parts[name]()}", flush=True)


if __name__ == "__main__":
    main()
