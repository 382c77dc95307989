// The SDK behind the real proxy.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { bytes } from 'funk-cluster';
import { Cluster } from 'funk-cluster/testing';
import { checks } from './actions.mjs';
import { startCluster } from './cluster.mjs';

const cluster = await startCluster('server.mjs', ['--key', 'path:1', '--route', '/inline state=inline', '--timer', '/timer', '--inbox', '/inbox', '--job', '/job']);
const { client } = cluster;
let keys = 0;

function newEntity(framework = 'express', mode = 'inline') {
  const key = `é +&${keys++}`;
  const path = `/${mode}/${encodeURIComponent(key)}/${framework}`;
  return { key, path, run: (action, input) => client.post(`${path}/${action}`, input) };
}

async function trafficOf(request) {
  await client.get('/traffic');
  return { result: await request(), ...(await client.get('/traffic')) };
}

async function take(count, path, options) {
  const found = [];
  for await (const { value } of client.follow(path, options)) if (found.push(value) === count) return found;
}

for (const framework of ['node', 'express', 'hono']) {
  test(`${framework}: an inline update makes no call, and other writes travel with the next read`, async () => {
    const [inline, plain] = [newEntity(framework), newEntity(framework, 'url')];
    for (const result of [1, 2]) assert.deepEqual(await trafficOf(() => inline.run('increment')), { result, calls: 0, headers: 1 });
    assert.deepEqual(await trafficOf(() => inline.run('keep')), { result: 2, calls: 0, headers: 0 });
    assert.deepEqual(await trafficOf(() => plain.run('writeThenRead')), { result: 3, calls: 1, headers: 0 });
    assert.deepEqual(await trafficOf(() => plain.run('increment')), { result: 2, calls: 1, headers: 1 });
  });

  test(`${framework}: values of any size and content are stored`, async () => {
    const { run } = newEntity(framework);
    for (const [value, calls] of [['é😀\x7f\n"\ud800', 0], ['x'.repeat(3900), 0], ['é'.repeat(1000), 1], ['x'.repeat(100_000), 1]]) {
      assert.equal((await trafficOf(() => run('set', value))).calls, calls);
      assert.equal(await run('get'), value);
    }
  });

  test(`${framework}: a request that fails changes nothing`, async () => {
    const { run } = newEntity(framework);
    await assert.rejects(run('fail'), { name: 'FunkError', status: 500 });
    await assert.rejects(run('ignoreError'), { status: 500, message: /`before` must be/ });
    await assert.rejects(run('set', 'x'.repeat(600_000)), { status: 413 });
    if (framework !== 'node') assert.match(await run('fail?forgive=1'), /deliberate/);
    if (framework === 'express') await assert.rejects(run('increment?status=403'), { status: 403 });
    assert.equal(await run('get'), null);
  });

  test(`${framework}: concurrent updates all count`, async () => {
    for (const { run } of [newEntity(framework), newEntity(framework, 'url')]) {
      await Promise.all(Array.from({ length: 10 }, () => run('incrementTwice')));
      assert.equal(await run('get'), 20);
    }
  });

  test(`${framework}: a repeated request gets the first response`, async () => {
    const { path } = newEntity(framework);
    const send = async () => (await client.fetch(`${path}/increment`, { method: 'POST', headers: { 'idempotency-key': 'same' } })).text();
    assert.deepEqual([await send(), await send()], ['1', '1']);
  });

  test(`${framework}: a client follows a log`, async () => {
    const { run, path } = newEntity(framework);
    await run('append', [1, 2]);
    assert.deepEqual([await take(2, `${path}/follow`), await take(1, `${path}/followLast`)], [[1, 2], [2]]);
  });
}

for (const name of Object.keys(checks)) test(name, () => newEntity().run('check', name));

test('middleware and its handler share the transaction', async () => {
  for (const { run } of [newEntity('express'), newEntity('hono')]) assert.deepEqual([await run('nested'), await run('get')], [2, 2]);
});

test('a response with immutable headers carries changes', async () => {
  const { run, path } = newEntity('hono');
  const { status } = await client.fetch(`${path}/redirect`, { method: 'POST', redirect: 'manual' });
  assert.deepEqual([status, await run('get')], [302, 1]);
});

test('a piped response waits for large changes', async () => {
  const { run } = newEntity();
  assert.deepEqual(await run('pipe', 'x'.repeat(9000)), [1, 2]);
  await assert.rejects(run('pipe', 'x'.repeat(600_000)), { status: 413 });
  assert.equal((await run('get')).length, 9000);
});

test('after the head, the entity throws and a transaction works', async () => {
  assert.deepEqual(await newEntity().run('late'), [410, 2]);
});

test('a request without a key names the flags', () => assert.rejects(client.get('/keyless'), /--key or --route/));

test('messages, timers and jobs reach their handlers', async () => {
  const [receiver, clock, worker] = [newEntity(), newEntity(), newEntity()];
  await Promise.all([newEntity().run('send', receiver.key), clock.run('ring'), worker.run('work')]);
  assert.deepEqual(await take(2, `${receiver.path}/follow`), ['é', { n: 2 }]);
  assert.deepEqual(await take(1, `${clock.path}/follow`), ['bell']);
  assert.deepEqual(await take(3, `${worker.path}/follow`), ['count 1', 'count 2', 'done']);
});

test('a handler of messages rejects clients on any path', async () => {
  for (const framework of ['node', 'express', 'hono']) {
    const { run } = newEntity(framework);
    await assert.rejects(run('onlyMessages'), { status: 403, message: /only a message/ });
    assert.equal(await run('increment'), 1);
  }
});

test('a follower gets bytes, and learns of a trim', async () => {
  const { run, path } = newEntity();
  const entries = [[0xff], [], [32, 10, 10, 65], [55]];
  await run('appendBytes', entries);
  assert.deepEqual(await take(4, `${path}/follow`, { codec: bytes }), entries.map((entry) => Uint8Array.from(entry)));
  const events = client.follow(`${path}/follow`, { codec: bytes });
  const after = (await events.next()).value.id;
  await events.return();
  await run('keepLast', 1);
  await assert.rejects(take(1, `${path}/follow`, { after }), { status: 410 });
  let trims = 0;
  assert.deepEqual([await take(1, `${path}/follow`, { after, onTrimmed: () => trims++ }), trims], [[7], 1]);
});

test('a stream has a first index and a maximum age', async () => {
  const { run, path } = newEntity();
  await run('append', [1, 2]);
  assert.match(await (await client.fetch(`${path}/followBriefly`)).text(), /^retry: 500/);
  assert.deepEqual(await take(1, `${path}/followBriefly`), [2]);
});

test('state, requests and followers outlive a kill, and an epoch does not', async (t) => {
  const { run, path, key } = newEntity();
  const before = await run('identify');
  assert.equal(await newEntity().run('incrementOutside', before), 1);
  await run('append', ['before']);
  const events = client.follow(`${path}/follow`);
  t.after(() => events.return());
  assert.equal((await events.next()).value.value, 'before');
  await cluster.kill();
  await Promise.all([run('append', ['after']), cluster.restart()]);
  assert.equal((await events.next()).value.value, 'after');
  assert.deepEqual(await newEntity().run('incrementOutside', before), { status: 412 });
  assert.equal(await newEntity().run('incrementOutside', { key }), 2);
});

test('the fixture pauses and resumes a node, and reports mistakes', async () => {
  await cluster.pause('n1');
  assert.equal((await cluster.status()).nodes[0].state, 'paused');
  await cluster.resume('n1');
  assert.equal(await newEntity().run('increment'), 1);
  await assert.rejects(cluster.kill('n9'), { status: 404 });
  await assert.rejects(Cluster.start({ command: [process.execPath, 'missing.mjs'], flags: ['--key', 'path:1'] }), /Cannot find module/);
});
