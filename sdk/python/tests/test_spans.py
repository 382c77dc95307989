"""What the SDK makes of the headers that only old traces and secret keys have. `.ci/tool traces` checks whole traces."""

import subprocess
import sys

# A provider can be set only once in a process.
PROGRAM = """
from funk_cluster import _posted
from funk_cluster._session import Session
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

trace.set_tracer_provider(provider := TracerProvider())
provider.add_span_processor(SimpleSpanProcessor(exporter := InMemorySpanExporter()))
for added in {}, {"funk-trace-link": "true", "funk-key-hash": "#1"}:
    headers = {"traceparent": f"00-{7:032x}-{8:016x}-01", **added}
    with _posted._span(Session("secret", 1, ""), lambda name: headers.get(name, ""), "timer t", {}):
        pass
for span in exporter.get_finished_spans():
    print(span.context.trace_id == 7, [link.context.span_id for link in span.links], span.attributes["funk.key"])
"""


def test_old_work_begins_a_trace_with_a_link_and_a_secret_key_is_hashed() -> None:
    output = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True).stdout
    assert output.splitlines() == ["True [] secret", "False [8] #1"]
