// The TypeScript program of ../__main__.py, which says what it does. It appends its spans to the file `SHARED/spans`.
import { appendFileSync, existsSync, writeFileSync } from 'node:fs';
import { SpanStatusCode, trace } from '@opentelemetry/api';
import express from 'express';
import { attach, Kind, message } from 'funk-cluster';
import { exportTo } from './tracing.mjs';

const { SHARED, PORT } = process.env;

function line(span) {
  const { traceId, spanId } = span.spanContext();
  const attributes = Object.fromEntries(Object.entries(span.attributes).map(([name, value]) => [name, String(value)]));
  return `${JSON.stringify({ name: span.name, trace: traceId, id: spanId, parent: span.parentSpanContext?.spanId ?? '', attributes, is_error: span.status.code === SpanStatusCode.ERROR })}\n`;
}

exportTo({
  export(spans, done) {
    appendFileSync(`${SHARED}/spans`, spans.map(line).join(''));
    done({ code: 0 });
  },
  async shutdown() {},
});

function isFirst(name) {
  const isNew = !existsSync(`${SHARED}/${name}`);
  writeFileSync(`${SHARED}/${name}`, '');
  return isNew;
}

const [Place, Prepare] = [message('Place'), message('Prepare')];
const [carts, orders, parcels] = ['cart', 'order', 'parcel'].map((name) => new Kind(name));
const app = express();

app.post('/carts/:id', carts.nodeHandler('id', async (cart, request, response) => {
  await trace.getTracer('shop').startActiveSpan('buy', (span) => orders.call(cart.key, Place()).finally(() => span.end()));
  response.end();
}));

app.post('/orders/:id', orders.nodeHandler('id', async (order, request, response) => {
  await order.signalJob('fulfil', 'address', 'Oslo');
  response.end();
}));

orders.on(Place, (order) => order.send(orders, order.key, Prepare()));
orders.on(Prepare, (order) => order.setTimer('start:1', { after: 0 }));
orders.timer('start', (order) => order.startJob('fulfil'));

orders.job('fulfil', async (job) => {
  await job.step('charge', () => (isFirst('declined') ? Promise.reject(new Error('the card is declined')) : 7), { attempts: 3 });
  return job.run('parcel', parcels, job.key, 'pack', await job.waitFor('address'));
});

parcels.job('pack', async (job, address) => {
  await job.step('weigh', () => 2);
  return job.step('label', () => (isFirst('hangs') ? new Promise(() => {}) : `to ${address}`));
});

attach(app.listen(PORT, '127.0.0.1'), [carts, orders, parcels]);
