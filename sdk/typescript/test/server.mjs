// The program under test. /MODE/KEY/FRAMEWORK/ACTION runs an action with the request's JSON, and responds with its result.
import { subscribe } from 'node:diagnostics_channel';
import { createServer, globalAgent } from 'node:http';
import { Readable } from 'node:stream';
import { json, text } from 'node:stream/consumers';
import { pipeline } from 'node:stream/promises';
import { getRequestListener } from '@hono/node-server';
import express from 'express';
import { nodeHandler, transaction, withEntity } from 'funk-cluster';
import { Hono } from 'hono';
import * as actions from './actions.mjs';

/** Since the last request for /traffic: the calls to the proxy, and the responses with changes. */
let traffic = { calls: 0, headers: 0 };
subscribe('http.client.request.start', () => traffic.calls++);
globalAgent.addRequest = () => {
  throw new Error('the global agent may lead to HTTP_PROXY');
};

const run = async (entity, action, body) => (await actions[action](entity, body ? JSON.parse(body) : undefined)) ?? null;

const hono = new Hono();
hono.post('/:mode/:key/hono/redirect', (c) => withEntity(c.req.raw, (entity) => actions.increment(entity).then(() => Response.redirect(c.req.url))));
hono.post('/:mode/:key/hono/nested', (c) =>
  withEntity(c.req.raw, async (outer) => {
    await actions.increment(outer);
    return withEntity(c.req.raw, async (inner) => c.json(await actions.increment(inner)));
  }),
);
hono.all('/:mode/:key/hono/:action', (c) => withEntity(c.req.raw, async (entity) => c.json(await run(entity, c.req.param('action'), await c.req.text()))));
hono.onError((error, c) => c.json(error.stack, c.req.query('forgive') ? 200 : 500));

const app = express();
app.get('/traffic', (request, response) => {
  response.json(traffic);
  traffic = { calls: 0, headers: 0 };
});
app.get('/keyless', nodeHandler((entity, request, response) => response.end()));
const only = (caller) =>
  nodeHandler((entity, request, response, next) => {
    entity.requireCaller(caller);
    next();
  });
app.post('/timer', only('timer'), nodeHandler((entity, request, response) => response.end(actions.append(entity, [entity.timerName]))));
app.use('/inbox', express.json({ type: '*/*', strict: false }));
app.post('/inbox', only('message'), nodeHandler((entity, request, response) => response.end(actions.append(entity, [request.body]))));
app.post('/job', only('job'), nodeHandler(async (entity, request, response) => {
  const attempt = await actions.increment(entity);
  actions.append(entity, [`${entity.jobName} ${attempt}`]);
  await entity.commit();
  actions.append(entity, ['done']);
  response.sendStatus(attempt === 1 ? 500 : 204);
}));
app.post(
  '/:mode/:key/express/nested',
  nodeHandler((entity, request, response, next) => actions.increment(entity).then(() => next())),
  nodeHandler(async (entity, request, response) => response.json(await actions.increment(entity))),
);
app.post('/:mode/:key/express/pipe', nodeHandler(async (entity, request, response) => {
  entity.set(await json(request));
  await pipeline(Readable.from(['[1', ',2', ']']), response);
}));
app.post('/:mode/:key/express/late', nodeHandler(async (entity, request, response) => {
  await actions.increment(entity);
  await entity.commit();
  response.write('[');
  response.end(`${await actions.increment(entity).catch(({ status }) => status)},${await transaction(entity.key, actions.increment)}]`);
}));
app.all('/:mode/:key/express/:action', nodeHandler(async (entity, request, response) => {
  response.status(Number(request.query.status ?? 200)).json(await run(entity, request.params.action, await text(request)));
}));
app.use((error, request, response, next) => (response.headersSent ? next(error) : response.status(request.query.forgive ? 200 : 500).json(error.stack)));

const listeners = {
  hono: getRequestListener(hono.fetch),
  node: nodeHandler(async (entity, request, response) => {
    const result = await run(entity, request.url.split('/')[4], await text(request));
    response.writeHead(200, { 'content-type': 'application/json' }).end(JSON.stringify(result));
  }),
};

createServer((request, response) => {
  // After this, `hasHeader` also sees what is passed to `writeHead`.
  response.setHeader('server', 'test');
  response.on('finish', () => (traffic.headers += response.hasHeader('funk-changes')));
  (listeners[request.url.split('/')[3]] ?? app)(request, response);
}).listen(process.env.PORT, '127.0.0.1');
