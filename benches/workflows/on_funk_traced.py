"""Runs on_funk.py with OpenTelemetry, which records every span. The exporter discards them."""

import runpy
from pathlib import Path

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter

provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(SpanExporter()))
trace.set_tracer_provider(provider)
runpy.run_path(str(Path(__file__).with_name("on_funk.py")))
