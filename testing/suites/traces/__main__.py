"""Runs one program with the manual's set-up of OpenTelemetry, and kills all its nodes inside the last step.

A request without `traceparent` calls an order, which sends itself a message. That sets a timer, which starts the job `fulfil`.
The job retries a step, waits for a signal, and runs a child with two steps. All of that must be one trace, with the same spans in each language.
`funk state timeline` must then show both jobs, from the feed and from an archive.
"""

import json
import re
import shutil
import tempfile
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from ..arguments import absolute, parser_of, require_program
from ..client import retried
from ..cluster import Cluster, crash
from ..commands import expect
from ..jobs.proxies import software
from ..programs.workflows import Embedded
from ..project import ROOT

PROGRAMS = Path(__file__).with_name("programs")
PAGE = ROOT / "docs/operating/traces.md"
# For each SDK: the label of its block in the manual, and the suffix of its files.
SDKS = {"python": ("python", "py"), "typescript": ("js", "mjs")}
ROUTES = ("--route", "/carts/{key} kind=cart", "--route", "/orders/{key} kind=order")
KEY = "17"

# Each span of a try or a handler, with its parent, its outcome, and the number of its try.
EXPECTED = Counter([
    ("call Place", "request", "succeeded", None),
    ("message Prepare", "call Place", "succeeded", None),
    ("timer start", "message Prepare", "succeeded", None),
    ("step charge", "job fulfil", "failed", "1"),
    ("step charge", "job fulfil", "succeeded", "2"),
    ("step parcel", "job fulfil", "succeeded", "1"),
    # The kill has cut off the attempt of this step, and with it that span.
    ("step weigh", None, "succeeded", "1"),
    ("step label", "job pack", "succeeded", "1"),
    ("job pack", "job fulfil", "succeeded", None),
    ("job fulfil", "timer start", "succeeded", None),
])
TIMELINES = {
    "order": [
        "started",
        "step charge failed in try 1: .*the card is declined",
        "step charge finished in try 2: 7",
        "wait address began",
        'signal address arrived: "Oslo"',
        'signal address was read: "Oslo"',
        'step parcel awaits parcel .* "pack:run-.*"',
        'step parcel finished: "to Oslo"',
        'succeeded: "to Oslo"',
    ],
    "parcel": [
        'started by order .* "fulfil": "Oslo"',
        "step weigh finished: 2",
        "an attempt failed: its node crashed.*",
        'step label finished: "to Oslo"',
        'succeeded: "to Oslo"',
    ],
}


@dataclass
class Span:
    name: str
    trace: str
    id: str
    parent: str
    attributes: dict[str, str]
    is_error: bool


def read_spans(cluster: Cluster) -> list[Span]:
    file = cluster.folder / "shared/spans"
    return [Span(**json.loads(line)) for line in file.read_text().split("\n")[:-1]] if file.exists() else []


def has_span(cluster: Cluster, name: str, outcome: str) -> bool:
    return any((span.name, span.attributes.get("funk.outcome")) == (name, outcome) for span in read_spans(cluster))


def check_trace(all_spans: list[Span]) -> int:
    """Returns the number of the trace's spans."""
    spans = [span for span in all_spans if "funk.kind" in span.attributes]
    expect(len({span.trace for span in spans}) == 1, f"the spans are not one trace: {spans}")
    by_id = {span.id: span for span in all_spans}

    def parent_of(span: Span) -> str | None:
        """Passes over Rust's spans of calls between nodes."""
        parent = by_id.get(span.parent)
        if parent and "funk.kind" not in parent.attributes:
            return parent_of(parent) if parent.parent in by_id else "request"
        return parent.name if parent else None

    found = Counter((span.name, parent_of(span), span.attributes["funk.outcome"], span.attributes.get("funk.try")) for span in spans)
    waits = found.pop(("job fulfil", "timer start", "waiting", None), 0)
    # The first node to start takes all shards, and then gives some away. A job whose shard is leaving waits before its next step.
    found.pop(("job pack", "job fulfil", "waiting", None), 0)
    expect(waits > 0 and found == EXPECTED, f"missing: {EXPECTED - found}; unexpected: {found - EXPECTED}; attempts that wait: {waits}")
    expect([span.name for span in spans if span.is_error] == ["step charge"], "only the failed try is to be an error")
    [label] = (span.attributes for span in spans if span.name == "step label")
    expected = {"kind": "parcel", "key": KEY, "attempt": "2", "job": "pack", "step": "label", "try": "1", "outcome": "succeeded"}
    own = {name.removeprefix("funk."): value for name, value in label.items() if name.startswith("funk.")}
    expect(own.pop("run").startswith("pack:run-") and own == expected, f"the attributes of a step are {label}")
    return len(spans)


def check_timelines(cluster: Cluster, *source: str) -> None:
    for kind, expected in TIMELINES.items():
        _, *lines = cluster.ask("state", "timeline", kind, KEY, *source).splitlines()
        events = "\n".join(line.strip().partition("  ")[2] for line in lines)
        expect(re.fullmatch("\n".join(expected), events), f"the timeline of the {kind} is:\n{events}")
    missing = cluster.attempt("state", "timeline", "order", KEY, "--job", "other", *source)
    expect(missing.returncode == 1 and 'has no job "other"' in missing.stderr, f"for an unknown job: {missing.stderr}")


def run(cluster: Cluster) -> int:
    (shared := cluster.folder / "shared").mkdir()
    cluster.environment.update(SHARED=shared, FUNK_SHARDS="16", FUNK_FEED="16", OTEL_BSP_SCHEDULE_DELAY="20")
    cluster.start(*cluster.add(3))
    (cluster.folder / "archive").mkdir()
    archive = (cluster.folder / "archive").as_uri()
    archiver = cluster.spawn("archiver", cluster.command("state", "archive", archive))
    cluster.until("the archive", lambda: cluster.attempt("state", "archive", archive, "--list").returncode == 0)
    ports = [node.port for node in cluster.nodes]
    expect(retried(ports, f"/carts/{KEY}", method="POST").status == 200, "the request has failed")
    cluster.until("the wait", lambda: '"signal":"address"' in cluster.ask("state", "jobs", "order", KEY, "--json") if has_span(cluster, "job fulfil", "waiting") else None)
    expect(retried(ports, f"/orders/{KEY}", method="POST").status == 200, "the signal has failed")
    cluster.until("the last step", lambda: (shared / "hangs").exists() and has_span(cluster, "step weigh", "succeeded"))
    cluster.until("the parent to wait", lambda: '"running":false' in cluster.ask("state", "jobs", "order", KEY, "--json"))
    crash(*cluster.nodes)
    cluster.launch(*cluster.nodes)
    cluster.until("the end of both jobs", lambda: has_span(cluster, "job fulfil", "succeeded") and has_span(cluster, "job pack", "succeeded"))
    count = check_trace(read_spans(cluster))
    for source in (), ("--archive", archive):
        cluster.until("the end in the timeline", lambda: "succeeded" in cluster.attempt("state", "timeline", "order", KEY, *source).stdout)  # noqa: B023
        check_timelines(cluster, *source)
    archiver.stop()
    return count


def proxies(funk: Path, language: str, folder: Path) -> Cluster:
    """Saves the manual's block as the module `tracing` beside the program."""
    label, suffix = SDKS[language]
    [block] = re.findall(rf"^```{label}\n(.*?)^```$", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    own = software(funk, language, None, Path(shutil.copy(PROGRAMS / f"traced.{suffix}", folder)))
    Path(own.program[-1]).with_name(f"tracing.{suffix}").write_text(block)
    cluster = Cluster(funk, (), "--state", "log", *ROUTES)
    own.install(cluster, 1)
    return cluster


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("language", choices=["rust", *SDKS])
    parser.add_argument("funk", type=absolute)
    parser.add_argument("--example", type=absolute, help="for Rust: the example `traced` of funk-example-opentelemetry")
    options = parser.parse_args()
    require_program(parser, options.funk)
    if (options.language == "rust") != bool(options.example):
        parser.error("--example is for Rust, which needs it")
    with tempfile.TemporaryDirectory() as folder:
        cluster = Embedded(options.example, operator=options.funk) if options.example else proxies(options.funk, options.language, Path(folder))
        with cluster:
            print(f"{options.language}: {run(cluster)} spans are one trace across a kill, and the feed and the archive have both timelines")


main()
