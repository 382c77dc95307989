"""Spans on the program's own OpenTelemetry tracer: `docs/operating/traces.md` has their names and attributes.

Without the package `opentelemetry-api`, or while the program has set no provider, this costs almost nothing.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any

from ._errors import describe
from ._wire import escape

TRACE_HEADERS = ("traceparent", "tracestate")


class Tracing:
    def __init__(self) -> None:
        from opentelemetry import context, trace
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

        # The proxy stores this format, whichever propagator the program has chosen.
        self.context, self.trace, self.format = context, trace, TraceContextTextMapPropagator()
        self.tracer = trace.get_tracer("funk")


@functools.cache
def _tracing() -> Tracing | None:
    try:
        return Tracing()
    except ImportError:
        return None


def present_headers() -> dict[str, str]:
    """The context of the present span, if there is one."""
    headers: dict[str, str] = {}
    if tracing := _tracing():
        tracing.format.inject(headers)
    return headers


def present_trace() -> str | None:
    """That context as the value of the parameter `trace`."""
    return " ".join(present_headers().values()) or None


def with_trace(path: str) -> str:
    """Makes the work that a request causes a child of the present span."""
    trace = present_trace()
    return f"{path}{'&' if '?' in path else '?'}trace={escape(trace)}" if trace else path


class Span:
    """The present span inside `with`. An exception fails it, and a cancellation stops it, unless it has an `outcome` by then."""

    outcome: str | None = None
    error: BaseException | None = None

    def __init__(self, tracing: Tracing | None = None, span: Any = None, parent: Any = None, attributes: Mapping[str, str | int] | None = None) -> None:
        self._tracing, self._span, self._parent, self._attributes = tracing, span, parent, attributes

    def of_try(self, step: str, number: int) -> "Span":
        """For a try that runs in this attempt. A replayed step has none."""
        if not ((tracing := self._tracing) and self._attributes):
            return Span()
        # A thread that the job has started by itself has no present span.
        has_present = tracing.trace.get_current_span().get_span_context().is_valid
        parent = None if has_present else tracing.trace.set_span_in_context(self._span)
        attributes = {**self._attributes, "funk.step": step, "funk.try": number}
        return Span(tracing, tracing.tracer.start_span(f"step {step}", parent, attributes=attributes))

    def __enter__(self) -> "Span":
        if tracing := self._tracing:
            self._token = tracing.context.attach(tracing.trace.set_span_in_context(self._span, self._parent))
        return self

    def __exit__(self, _type: object, raised: BaseException | None, _traceback: object) -> None:
        if not (tracing := self._tracing):
            return
        tracing.context.detach(self._token)
        error = self.error or raised
        outcome = self.outcome or ("succeeded" if error is None else "failed" if isinstance(error, Exception) else "stopped")
        self._span.set_attribute("funk.outcome", outcome)
        if isinstance(error, Exception) and outcome == "failed":
            self._span.record_exception(error)
            self._span.set_status(tracing.trace.StatusCode.ERROR, describe(error))
        self._span.end()


def span_of_work(name: str, header: Callable[[str], str], attributes: Mapping[str, str | int]) -> Span:
    """For what the proxy has posted."""
    if not (tracing := _tracing()):
        return Span()
    has_provider = not isinstance(tracing.trace.get_tracer_provider(), tracing.trace.ProxyTracerProvider)
    if not (has_provider or header("traceparent")):
        return Span()
    parent, links = tracing.format.extract({own: value for own in TRACE_HEADERS if (value := header(own))}), []
    if not has_provider:
        return Span(tracing, tracing.trace.get_current_span(parent), parent)
    if header("funk-trace-link"):
        parent, links = tracing.context.Context(), [tracing.trace.Link(tracing.trace.get_current_span(parent).get_span_context())]
    return Span(tracing, tracing.tracer.start_span(name, parent, attributes=attributes, links=links), parent, attributes)
