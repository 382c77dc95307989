// What a program responds when `funk dev` or `funk routes` asks for its routes.
import assert from 'node:assert/strict';
import { once } from 'node:events';
import { test } from 'node:test';
import express from 'express';
import Fastify from 'fastify';
import { attach, attachFetch, Kind } from 'funk-cluster';
import { Hono } from 'hono';

const carts = new Kind('cart');
const ASK = { method: 'POST', headers: { 'funk-caller': 'routes' } };
const routesIn = async (response) => (await (await response).json()).routes.map((route) => route.replace(/ kind=cart$/, ''));
const askFunction = (handler, init = ASK) => handler(new Request('http://127.0.0.1/.funk', init));

function askServer(t, server) {
  t.after(() => server.close());
  return fetch(`http://127.0.0.1:${attach(server, [carts]).address().port}/.funk`, ASK);
}

test('Express declares its routes, routers and middleware', async (t) => {
  const handler = carts.nodeHandler('id', () => {});
  const app = express().get(['/a/:id', '/b/:id/files/*rest', '/x/é/:id{/:page}'], handler).use('/c/:id', handler);
  app.use('/shops/:shop', express.Router().post('/carts/:id/pay', express.json(), handler));
  app.get(['/d/:id.json', '/e/*rest/:id', '/f{/:page}/:id', '/g/:other', /h/], handler).get('/keyless/:id', () => {});
  const server = app.listen(0, '127.0.0.1');
  await once(server, 'listening');
  assert.deepEqual(await routesIn(askServer(t, server)), ['/a/{key}', '/b/{key}/files', '/x/*/{key}', '/c/{key}', '/shops/*/carts/{key}/pay']);
});

test('Fastify declares the routes of its plugins', async (t) => {
  const app = Fastify().register(async (plugin) => void plugin.get('/:id(^\\d+$)/*', carts.fastifyHandler('id', () => {})), { prefix: '/v1' });
  await app.listen({ port: 0, host: '127.0.0.1' });
  assert.deepEqual(await routesIn(askServer(t, app.server)), ['/v1/{key}']);
});

test('Hono declares the routes of nested applications', async () => {
  const inner = new Hono().onError(() => {}).get('/:id{[0-9]{2}}/:page?', carts.honoHandler('id', () => {}));
  assert.deepEqual(await routesIn(askFunction(attachFetch([carts], new Hono().route('/v1', inner)))), ['/v1/{key}']);
});

test('a fixed segment is not taken for a key', async () => {
  const users = new Kind('user', { routes: ['/carts/mine key=cookie:id'] });
  const other = () => {};
  const routes = { '/carts/:id': carts.fetchHandler('id', other), '/carts/search': other, '/carts/:id/size': other, '/carts/mine/size': other, '/carts': other };
  assert.deepEqual(await routesIn(askFunction(attachFetch([carts, users], { routes }))), ['/carts/mine key=cookie:id kind=user', '/carts/{key}', '/carts/search key=none']);
});

test('a kind declares its own routes, but not to a client', async () => {
  const handler = attachFetch([new Kind('room', { state: 'inline', routes: ['/rooms/{key}', '/ws key=query:room state=url'] })]);
  assert.deepEqual(await routesIn(askFunction(handler)), ['/rooms/{key} kind=room state=inline', '/ws key=query:room state=url kind=room']);
  assert.equal((await askFunction(handler, { method: 'POST' })).status, 403);
  for (const options of [{ routes: '/rooms/{key}' }, { routes: ['/rooms/:id'] }, { state: 'fast' }, { key: 'id' }]) assert.throws(() => new Kind('room', options), /the option/);
});
