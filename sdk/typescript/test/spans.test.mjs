// What the SDK makes of the header that only old traces have. `.ci/tool traces` checks whole traces.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { InMemorySpanExporter, NodeTracerProvider, SimpleSpanProcessor } from '@opentelemetry/sdk-trace-node';
import { inSpanOfWork, loadingApi } from '../dist/spans.js';

test('old work begins a trace with a link', async () => {
  const exporter = new InMemorySpanExporter();
  new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(exporter)] }).register();
  await loadingApi;
  const [trace, parent] = ['7'.repeat(32), '8'.repeat(16)];
  for (const isLink of [false, true]) inSpanOfWork('timer t', {}, { traceparent: `00-${trace}-${parent}-01`, isLink }, (end) => end('succeeded'));
  const relations = exporter.getFinishedSpans().map((span) => [span.spanContext().traceId === trace, span.links.map((link) => link.context.spanId)]);
  assert.deepEqual(relations, [[true, []], [false, [parent]]]);
});
