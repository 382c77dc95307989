"""The changelog's upgrade steps, as edits of the last release's programs. Empty the list after each release."""

import re
from dataclasses import dataclass
from pathlib import Path

from ..commands import expect
from ..project import ROOT, workspace_version

ACTION_NEEDED = re.compile(r"^### Action needed$(.*?)(?=^##? |^### |\Z)", re.DOTALL | re.MULTILINE)


@dataclass(frozen=True)
class Step:
    # A phrase of the changelog's row that tells users to make this edit.
    row: str
    file: str
    old: str
    new: str


STEPS = [
    Step(
        row="`Builder::start` fails without `.storage(..)`",
        file="state/examples/transfer.rs",
        old="builder.bootstrap_expect(3)",
        new='builder.storage(funk::Storage::dir("data")).bootstrap_expect(3)',
    ),
    Step(row="Write `.is_accepted()`", file="state/examples/orders.rs", old='"payment", &method).await?', new='"payment", &method).await?.is_accepted()'),
    Step(row="Write `.is_accepted()`", file="cluster/examples/workflows.rs", old="&name, &name).await?", new="&name, &name).await?.is_accepted()"),
    Step(row="Write `.is_accepted()`", file="cluster/examples/workflows.rs", old='"item", &name).await?', new='"item", &name).await?.is_accepted()'),
    # The program provokes the error of two waits, which now needs equal names.
    Step(row="Parallel waits with different names", file="cluster/examples/workflows.rs", old='wait_for::<String>("reject", DAY)', new='wait_for::<String>("approve", DAY)'),
    # The program imitates a deployment that removes a wait, and cannot raise its version meanwhile. So it keeps the wait.
    Step(
        row="When you rename, insert or remove a step or a wait",
        file="cluster/examples/workflows.rs",
        old='            call(job, "receipt").await\n        }\n        "decision"',
        new='job.wait_for::<String>("approve", Duration::ZERO).await?; call(job, "receipt").await } "decision"',
    ),
    Step(row="Write `.is_accepted()`", file="cluster/tests/cluster/manual.rs", old="&payment.id).await? {", new="&payment.id).await?.is_accepted() {"),
    Step(row="read the entity again just before", file="examples/typescript/shop.ts", old="{ ...value, state, parcel }", new="{ ...(await existing(order)), state, parcel }"),
    Step(row="Pass `recheck`", file="examples/python/room/room.py", old=".tail(after, ", new=".tail(after, recheck=lambda: True, "),
    Step(row="Pass `recheck`", file="examples/typescript/room.ts", old="signal: closed.signal })", new="signal: closed.signal, recheck: () => true })"),
]


def rows_since(version: str) -> list[str]:
    """The rows under "Action needed" of all later versions."""
    later, heading, _ = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8").partition(f"\n## {version}\n")
    expect(heading, f"CHANGELOG.md has no heading for the last release, {version}")
    return [line for section in ACTION_NEEDED.findall(later) for line in section.splitlines() if line.startswith("|")]


def apply(tree: Path) -> None:
    """Edits the files of the last release in this folder."""
    version = workspace_version(tree)
    rows = rows_since(version)
    for step in STEPS:
        expect(any(step.row in row for row in rows), f'no row under "Action needed" in CHANGELOG.md since {version} says: {step.row}')
        file = tree / step.file
        text = file.read_text(encoding="utf-8") if file.is_file() else ""
        expect(text.count(step.old) == 1, f"{step.file} of {version} must have `{step.old}` exactly once: correct the step in {__file__}")
        file.write_text(text.replace(step.old, step.new), encoding="utf-8")
