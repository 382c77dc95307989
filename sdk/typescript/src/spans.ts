// Spans on the program's own OpenTelemetry tracer: docs/operating/traces.md has their names and attributes.
import type * as Api from '@opentelemetry/api';
import { describe } from './failures.js';

export type Attributes = Record<string, string | number | undefined>;
/** Ends a span. */
export type End = (outcome: 'succeeded' | 'failed' | 'waiting' | 'stopped', error?: unknown) => void;

/** What the proxy has said of the trace in which the work runs. */
export interface Stored {
  traceparent: string | undefined;
  tracestate: string | undefined;
  /** Whether the work is to begin a new trace, with a link to that one. */
  isLink: boolean;
}

let api: typeof Api | undefined;
/** Set until it is known whether the program has the package. It is no peer dependency, because npm would ask its registry for that. */
export let loadingApi: Promise<void> | undefined = import('@opentelemetry/api')
  .then((loaded) => void (api = loaded))
  .catch(() => {})
  .finally(() => (loadingApi = undefined));

/** The context of the present span, if there is one. */
export function presentHeaders(): Record<string, string> | undefined {
  const context = api?.trace.getActiveSpan()?.spanContext();
  if (!context || !api?.isSpanContextValid(context)) return undefined;
  const tracestate = context.traceState?.serialize();
  return { traceparent: `00-${context.traceId}-${context.spanId}-${context.traceFlags.toString(16).padStart(2, '0')}`, ...(tracestate && { tracestate }) };
}

/** The parameter that makes the work which a request causes a child of the present span. Empty without one. */
export function traceParameter(): string {
  const headers = presentHeaders();
  return headers ? `trace=${encodeURIComponent(Object.values(headers).join(' '))}` : '';
}

export function withTrace(path: string): string {
  const parameter = traceParameter();
  return parameter ? `${path}${path.includes('?') ? '&' : '?'}${parameter}` : path;
}

function run<R>({ context, trace, SpanStatusCode }: typeof Api, span: Api.Span, parent: Api.Context, work: (end: End) => R): R {
  const end: End = (outcome, error) => {
    if (!span.isRecording()) return;
    if (outcome === 'failed' && error instanceof Error) span.recordException(error);
    if (outcome === 'failed') span.setStatus({ code: SpanStatusCode.ERROR, message: describe(error) });
    span.setAttribute('funk.outcome', outcome).end();
  };
  return context.with(trace.setSpan(parent, span), work, undefined, end);
}

/** Runs what the proxy has posted in a span. Only the first call of `end` counts. */
export function inSpanOfWork<R>(name: string, attributes: Attributes, { traceparent, tracestate, isLink }: Stored, work: (end: End) => R): R {
  if (!api) return work(() => {});
  const [, traceId, spanId = '', flags = ''] = traceparent?.split('-') ?? [];
  const context = traceId ? { traceId, spanId, traceFlags: parseInt(flags, 16), traceState: api.createTraceState(tracestate), isRemote: true } : undefined;
  const parent = context && !isLink ? api.trace.setSpanContext(api.ROOT_CONTEXT, context) : api.ROOT_CONTEXT;
  const links = context && isLink ? [{ context }] : [];
  return run(api, api.trace.getTracer('funk').startSpan(name, { attributes, links }, parent), parent, work);
}

/** Runs a try in a span below the present one. A replayed step has none. */
export function inSpanOfTry<R>(step: string, number: number, ofAttempt: Attributes, work: (end: End) => R): R {
  if (!api?.trace.getActiveSpan()) return work(() => {});
  const attributes = { ...ofAttempt, 'funk.step': step, 'funk.try': number };
  return run(api, api.trace.getTracer('funk').startSpan(`step ${step}`, { attributes }), api.context.active(), work);
}
