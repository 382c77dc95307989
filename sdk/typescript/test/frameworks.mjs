// The program of frameworks.test.mjs. /ROW/KEY is served by the application of that row, whose query says what to write.
import { subscribe } from 'node:diagnostics_channel';
import { createServer } from 'node:http';
import { Readable } from 'node:stream';
import fastifyCompress from '@fastify/compress';
import fastifyCors from '@fastify/cors';
import fastifyEtag from '@fastify/etag';
import { getRequestListener } from '@hono/node-server';
import compression from 'compression';
import cors from 'cors';
import express from 'express';
import Fastify from 'fastify';
import { attachFetch, Kind, nodeHandler, withEntity } from 'funk-cluster';
import { Hono } from 'hono';
import { compress } from 'hono/compress';
import { cors as honoCors } from 'hono/cors';
import { etag } from 'hono/etag';

const counters = new Kind('counter');
/** Always the same, so that it has one ETag, and large enough to be compressed. */
const BODY = 'x'.repeat(2000);

let calls = 0;
subscribe('http.client.request.start', () => calls++);

/** Counts twice: in a row, which a read may send ahead, and in the value. */
async function work(counter, url) {
  const query = new URL(url, 'http://test').searchParams;
  const count = ((await counter.get())?.count ?? 0) + 1;
  counter.map('rows').put(String(count), true);
  if (query.has('read')) await counter.map('rows').length();
  counter.set({ count, padding: 'x'.repeat(query.get('bytes')) });
  if (query.has('fail')) throw new Error('deliberate');
}

/** A response with only the status, the body and the headers about the body of another. */
const rewrap = (response) => new Response(response.body, { status: response.status, headers: [...response.headers].filter(([name]) => /^(content-|etag)/.test(name)) });

function wrapExpress(request, response, next) {
  const { writeHead } = response;
  response.writeHead = (status) => {
    for (const name of response.getHeaderNames()) if (!/^(content-|etag)/.test(name)) response.removeHeader(name);
    return writeHead.call(response, status);
  };
  next();
}

/** `order` arranges the middleware. With `isInner`, the entity's own middleware comes before it. */
function expressApp(order, isInner, send = (response) => response.type('text').send(BODY)) {
  const app = express();
  const middleware = order([compression(), cors(), wrapExpress]);
  const handle = async (counter, request, response) => {
    await work(counter, request.url);
    send(response);
  };
  if (isInner) middleware.unshift(nodeHandler((counter, request, response, next) => next()));
  app.get('/:row/:key', middleware, counters.nodeHandler('key', handle));
  return app.use((error, request, response, next) => (response.headersSent ? next(error) : response.send('forgiven')));
}

function honoApp(order, isInner) {
  const app = new Hono().onError((error, c) => c.text('forgiven'));
  const wrap = async (c, next) => {
    await next();
    const inner = c.res;
    c.res = undefined;
    c.res = rewrap(inner);
  };
  const middleware = order([compress(), honoCors(), etag(), wrap]);
  if (isInner) middleware.unshift((c, next) => withEntity(c.req.raw, () => next().then(() => c.res)));
  const handle = (c) => counters.withEntity(c.req.raw, c.req.param('key'), (counter) => work(counter, c.req.url).then(() => c.text(BODY)));
  return getRequestListener(app.get('/:row/:key', ...middleware, handle).fetch);
}

async function fastifyApp(order, makeHandler) {
  const app = Fastify().setErrorHandler((error, request, reply) => reply.code(200).send('forgiven'));
  const wrap = (app) => app.addHook('onSend', async (request, reply) => void reply.raw.getHeaderNames().forEach((name) => reply.removeHeader(name)));
  for (const plugin of order([fastifyCompress, fastifyCors, fastifyEtag, wrap])) await (plugin === wrap ? wrap(app) : app.register(plugin));
  app.get('/:row/:key', makeHandler((counter, request) => work(counter, request.url).then(() => BODY)));
  await app.ready();
  return app.routing;
}

const piped = (response) => Readable.from(BODY.match(/.{100}/g)).pipe(response.type('text'));
const rows = {};
for (const [name, order] of Object.entries({ forward: (list) => list, reverse: (list) => list.reverse() })) {
  rows[`express-${name}`] = expressApp(order, false);
  rows[`express-middleware-${name}`] = expressApp(order, true);
  rows[`express-piped-${name}`] = expressApp(order, false, piped);
  rows[`hono-${name}`] = honoApp(order, false);
  rows[`hono-middleware-${name}`] = honoApp(order, true);
  rows[`fastify-${name}`] = await fastifyApp(order, (handler) => counters.fastifyHandler('key', handler));
  rows[`fastify-node-${name}`] = await fastifyApp(order, nodeHandler);
}

/** As under a server other than Node's: the SDK finds no response for a URL that is spelt differently. */
function hideResponse(request) {
  const headers = new Headers(request.headers);
  headers.set('funk-state', headers.get('funk-state').replace('127.0.0.1:', '127.0.0.1:0'));
  return new Request(request.url, { headers });
}

rows['fetch-unseen'] = getRequestListener((request) =>
  withEntity(hideResponse(request), (counter) => work(counter, request.url).then(() => new Response(BODY))).then(rewrap, () => new Response('forgiven')),
);

/** The same under Express, as when the SDK is imported during the request. */
const pipedUnseen = expressApp((list) => list, false, piped);
rows['express-piped-unseen'] = (request, response) => {
  request.headers['funk-state'] = request.headers['funk-state'].replace('127.0.0.1:', '127.0.0.1:0');
  pipedUnseen(request, response);
};

/** Responds with success while the handler is between its writes. */
const impatient = (view) =>
  getRequestListener((request) =>
    new Promise((resolve) => {
      withEntity(view(request), async (counter) => {
        counter.map('rows').put('1', true);
        await counter.map('rows').length();
        resolve(new Response('too early'));
        await new Promise(() => {});
      });
    }),
  );

/** An error that does not pass through the SDK: middleware has changed the entity, or the handler passes its error on. */
const thrower = () => Promise.reject(new Error('deliberate'));
const forgivingExpress = (...handlers) => express().get('/:row/:key', ...handlers).use((error, request, response, next) => (response.headersSent ? next(error) : response.send('forgiven')));
async function forgivingFastify(route) {
  const app = Fastify().setErrorHandler((error, request, reply) => reply.code(200).send('forgiven'));
  await app.get('/:row/:key', route).ready();
  return app.routing;
}
const forgivingHono = new Hono().get('/:row/:key', (c, next) => withEntity(c.req.raw, (counter) => work(counter, c.req.url).then(next).then(() => c.res)), thrower);
const errorRows = {
  'express-next': forgivingExpress(nodeHandler((counter, request, response, next) => work(counter, request.url).then(() => next(new Error('deliberate'))))),
  'express-later': forgivingExpress(nodeHandler((counter, request, response, next) => work(counter, request.url).then(() => next())), thrower),
  'hono-later': getRequestListener(attachFetch([], forgivingHono)),
  'fastify-send': await forgivingFastify({ handler: counters.fastifyHandler('key', (counter, request, reply) => work(counter, request.url).then(() => reply.send(new Error('deliberate')))) }),
  'fastify-later': await forgivingFastify({ preHandler: counters.fastifyHandler('key', (counter, request) => work(counter, request.url)), handler: thrower }),
};
forgivingHono.onError((error, c) => c.text('forgiven'));

const others = express()
  .get('/recovered/:key', thrower, (error, request, response, next) => next(), nodeHandler((counter, request, response) => work(counter, request.url).then(() => response.end())))
  .get('/error-rows', (request, response) => response.json(Object.keys(errorRows)))
  .get('/rows', (request, response) => response.json(Object.keys(rows)))
  .get('/calls', (request, response) => response.json(calls))
  .get('/impatient/:key', impatient((request) => request))
  .get('/impatient-unseen/:key', impatient(hideResponse))
  .get('/stored/:key', nodeHandler(async (counter, request, response) => response.json([(await counter.get())?.count ?? 0, await counter.map('rows').length()])))
  .get('/unawaited/:key', nodeHandler((counter, request, response) => {
    void counter.update(() => ({ count: 1 }));
    response.end();
  }))
  .get('/stream/:key', nodeHandler((counter, request, response) => {
    response.write('begun');
    counter.set({ count: 1 });
    response.end();
  }))
  .get('/late/:key', nodeHandler((counter, request, response) => {
    response.end(() => {
      counter.set({ count: 1 });
      void counter.update(() => ({ count: 2 }));
    });
  }));

createServer((request, response) => ({ ...rows, ...errorRows }[request.url.split('/')[1]] ?? others)(request, response)).listen(process.env.PORT, '127.0.0.1');
