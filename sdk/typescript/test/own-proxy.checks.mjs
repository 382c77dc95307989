// Only the program's own proxy gets handlers to run. The handlers are in the test's process.
import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { test } from 'node:test';
import { attach, attachFetch, Kind, message } from 'funk-cluster';
import { issueToken } from './token.mjs';

const effects = [];
const orders = new Kind('order').on(message('Refund'), () => void effects.push('message')).onChanges('copy', () => effects.push('changes'));
const STATE = { 'funk-state': `http://127.0.0.1:0/${'0'.repeat(32)}`, 'funk-epoch': '1', 'funk-kind': 'order', 'funk-key': '17' };
/** A path, the headers of a proxy except for its token, and a body. */
const REQUESTS = [
  ['/.funk', { ...STATE, 'funk-caller': 'message' }, { type: 'Refund', version: 1 }],
  ['/.funk', { 'funk-caller': 'changes' }, { reader: 'copy', reset: false, gap: null, epoch: '1', changes: [] }],
  ['/orders/17', { ...STATE, 'funk-caller': 'client' }, {}],
];
const onFetch = attachFetch([orders], orders.fetchHandler(() => '17', () => new Response(null, { status: effects.push('route') && 204 })));
const callFetch = (path, init) => onFetch(new Request(`http://127.0.0.1${path}`, init));

/** `addresses` replaces those of each connection. */
async function serve(t, addresses = {}) {
  const server = attach(createServer(orders.nodeHandler(() => '17', (order, request, response) => response.writeHead(effects.push('route') && 204).end())), [orders]);
  server.on('connection', (socket) => Object.entries(addresses).forEach(([name, value]) => Object.defineProperty(socket, name, { value })));
  await once(server.listen(0, '127.0.0.1'), 'listening');
  t.after(() => server.close().closeAllConnections());
  return (path, init) => fetch(`http://127.0.0.1:${server.address().port}${path}`, init);
}

async function expect(status, send, token) {
  effects.length = 0;
  for (const [path, headers, body] of REQUESTS) {
    const response = await send(path, { method: 'POST', headers: { ...headers, ...(token && { 'funk-token': token }) }, body: JSON.stringify(body) });
    assert.equal(response.status, status, await response.text());
  }
  assert.deepEqual(effects, status === 403 ? [] : ['message', 'changes', 'route']);
}

const altered = (token) => token.slice(0, -64) + '0'.repeat(64);

/** `realToken` asks a real proxy for its token. */
export function testOwnProxy(realToken) {
  test('no handler runs without the token', async (t) => {
    const token = issueToken(t);
    for (const send of [await serve(t), callFetch]) {
      await expect(204, send, token);
      for (const forged of [undefined, 'token', altered(token)]) await expect(403, send, forged);
    }
    assert.throws(() => orders.ownership(STATE, '17'), { status: 403, message: /upgrade the proxy/ });
    assert.deepEqual(orders.ownership({ ...STATE, 'funk-token': token }, '17'), { key: '17', epoch: '1' });
  });

  test('another machine is refused even with the token', async (t) => {
    const token = issueToken(t);
    await expect(403, await serve(t, { localAddress: '192.0.2.1', remoteAddress: '192.0.2.2' }), token);
    await expect(204, await serve(t, { localAddress: '192.0.2.1', remoteAddress: '192.0.2.1' }), token);
  });

  test('without the file, the proxy confirms its token', async (t) => {
    const [token, acceptsAll] = [await realToken(), createServer((request, response) => response.writeHead(204).end())];
    await once(acceptsAll.listen(0, '127.0.0.1'), 'listening');
    t.after(() => acceptsAll.close());
    for (const forged of [altered(token), `http://127.0.0.1:${acceptsAll.address().port}/${token.slice(-64)}`]) await expect(403, callFetch, forged);
    await expect(204, callFetch, token);
  });
}
