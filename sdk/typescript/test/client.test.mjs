// The client against a server that fails on cue.
import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { text as read } from 'node:stream/consumers';
import { test } from 'node:test';
import { Client, text } from 'funk-cluster/client';
import { SEED } from './seed.mjs';

const EVENTS = { 'content-type': 'text/event-stream' };
const status = (code, body) => (response) => response.writeHead(code).end(body);

/** Responds to each request with the next step, and repeats the last. */
async function serve(t, steps, options) {
  const requests = [];
  const server = createServer(async (request, response) => {
    requests.push({ ...request.headers, body: await read(request) });
    (steps[requests.length - 1] ?? steps.at(-1))(response);
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  t.after(() => server.close().closeAllConnections());
  return { requests, client: new Client(`http://127.0.0.1:${server.address().port}`, options) };
}

test('all attempts of a request have its body and its own idempotency key', async (t) => {
  const cut = (response) => response.write('4', () => response.destroy());
  const steps = [(response) => response.destroy(), cut, status(502), status(503), status(504), status(200, '42')];
  const { client, requests } = await serve(t, steps, { headers: { authorization: 'ann' } });
  assert.equal(await client.post('/', [1]), 42);
  assert.deepEqual(requests, Array(6).fill({ ...requests[0], authorization: 'ann', body: '[1]' }));
  await client.put('/');
  assert.notEqual(requests[6]['idempotency-key'], requests[0]['idempotency-key']);
  await client.fetch('/', { method: 'POST', headers: { 'Idempotency-Key': 'mine' } });
  assert.equal(requests[7]['idempotency-key'], 'mine');
});

test('other statuses are final', async (t) => {
  const { client } = await serve(t, [status(500), status(409, 'done before'), status(204), status(403), status(200)]);
  assert.equal((await client.fetch('/')).status, 500);
  await assert.rejects(client.post('/'), { status: 409, message: 'done before' });
  assert.equal(await client.delete('/'), undefined);
  await assert.rejects(client.follow('/').next(), { status: 403 });
  await assert.rejects(client.follow('/').next(), /no event stream/);
});

test('a request is not retried before Retry-After', async (t) => {
  const later = (value) => [(response) => response.writeHead(503, { 'retry-after': value }).end(), status(200, '1')];
  for (const value of ['3600', new Date(Date.now() + 3_600_000).toUTCString()]) {
    await assert.rejects((await serve(t, later(value))).client.get('/'), { status: 503 });
  }
  for (const value of ['1', 'soon']) assert.equal(await (await serve(t, later(value))).client.get('/'), 1);
});

test('an attempt times out, and so does a request', async (t) => {
  assert.equal(await (await serve(t, [() => {}, status(200, '1')], { attemptTimeout: 0.3 })).client.get('/'), 1);
  await assert.rejects((await serve(t, [() => {}], { timeout: 0.1 })).client.get('/'), { name: 'TimeoutError' });
});

test('a signal ends the retries', async (t) => {
  for (const start of [(client, signal) => client.fetch('/', { signal }), (client, signal) => client.follow('/', { signal }).next()]) {
    const controller = new AbortController();
    const { client } = await serve(t, [status(503), () => controller.abort(new Error('enough'))]);
    await assert.rejects(start(client, controller.signal), /enough/);
  }
});

test('a follower drops half an event, resumes, and closes its connection', async (t) => {
  let closed;
  const { client, requests } = await serve(t, [
    (response) => response.writeHead(200, EVENTS).end('id: a\ndata: 1\n\nid: b\ndata: 2\n'),
    status(503),
    (response) => {
      closed = once(response, 'close');
      response.writeHead(200, EVENTS).write('id: b\ndata: 23\n\n');
    },
  ]);
  const found = [];
  for await (const { value } of client.follow('/')) if (found.push(value) === 2) break;
  assert.deepEqual(found, [1, 23]);
  assert.deepEqual(requests.map((request) => request['last-event-id']), [undefined, 'a', 'a']);
  await closed;
});

test('a follower reports a failure that persists', async (t) => {
  const stop = (error) => Promise.reject(error);
  const empty = (response) => response.writeHead(200, EVENTS).end('retry: 500\n\n');
  for (const [step, message] of [[status(503, 'down'), /down/], [empty, /keeps ending/]]) {
    const { client, requests } = await serve(t, [step], { timeout: 0.01 });
    await assert.rejects(client.follow('/', { onError: stop }).next(), message);
    assert.ok(requests.length > 1);
  }
  const alive = (response) => response.writeHead(200, EVENTS).end(':\n\n');
  const { client } = await serve(t, [alive, alive, alive, status(403)], { timeout: 0.01 });
  await assert.rejects(client.follow('/', { onError: stop }).next(), { status: 403 });
});

test('random entries are parsed however their stream is split', async (t) => {
  // This generator would stay at 0.
  let seed = SEED % 2147483647 || 1;
  const random = (bound) => (seed = (seed * 48271) % 2147483647) % bound;
  const pieces = ['\n', ' ', ':', 'id: 9', 'data:', 'event: trimmed', '😀', '\u2028', '\ufeff'];
  const entry = () => Array.from({ length: random(6) }, () => pieces[random(pieces.length)]).join('');
  const entries = Array.from({ length: 200 }, (_, id) => ({ id: String(id), value: entry() }));
  const wire = [...Buffer.from(entries.map(({ id, value }) => `:\n\nid: ${id}\ndata: ${value.replaceAll('\n', '\ndata: ')}\n\n`).join(''))];
  const body = new ReadableStream({ pull: (stream) => wire.length && stream.enqueue(Uint8Array.from(wire.splice(0, 1 + random(20)))) });
  t.mock.method(globalThis, 'fetch', async () => new Response(body, { headers: EVENTS }));
  const found = [];
  for await (const event of new Client('http://127.0.0.1').follow('/', { codec: text })) if (found.push(event) === entries.length) break;
  assert.deepEqual(found, entries);
});
