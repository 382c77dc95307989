// Calls and the fixture's helpers through a crash, and saves through a graceful restart, on three nodes.
import assert from 'node:assert/strict';
import { once } from 'node:events';
import { mkdtemp, readFile, rm } from 'node:fs/promises';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after, test } from 'node:test';
import WebSocket from 'ws';
import { startCluster, until } from './cluster.mjs';

const SOCKETS = 3000;
const CONNECTS_AT_ONCE = 50;

const marks = (process.env.MARKS = await mkdtemp(join(tmpdir(), 'funk-marks-')));
after(() => rm(marks, { recursive: true }));
// On a busy machine, an unoptimised proxy needs most of the default time just to close the sockets.
const cluster = await startCluster('faults.mjs', ['--shutdown-timeout', '60'], 3);
const { client } = cluster;

test('a graceful restart stores the save of each socket', async (t) => {
  const owner = (await client.fetch('/room/full')).headers.get('funk-owner');
  const connect = (user) => once(new WebSocket(`${cluster.url.replace('http', 'ws')}/room/full/${user}`).on('error', () => {}), 'open');
  for (let first = 0; first < SOCKETS; first += CONNECTS_AT_ONCE) await Promise.all(Array.from({ length: CONNECTS_AT_ONCE }, (_, at) => connect(first + at)));
  const began = performance.now();
  await cluster.restart(owner);
  t.diagnostic(`the restart took ${Math.round(performance.now() - began)} ms`);
  assert.equal(await client.get('/room/full'), SOCKETS);
});

for (const cause of ['request', 'message', 'timer', 'step']) {
  test(`the call of a ${cause} takes effect once although its node dies`, async () => {
    const posted = client.post(`/order/${cause}`);
    const node = await until(() => readFile(join(marks, cause), 'utf8').catch(() => {}));
    await cluster.kill(node);
    await posted;
    await until(() => client.get(`/order/${cause}`));
    await cluster.restart(node);
    assert.equal(await client.get(`/wallet/${cause}`), 10);
  });
}

const helpers = {
  skipWait: ['sleep', 'billed', () => cluster.skipWait('order', 'sleep', 'bill')],
  fireTimer: ['reminder', 1, () => cluster.fireTimer('order', 'reminder', 'remind')],
};
for (const [name, [key, expected, help]] of Object.entries(helpers)) {
  test(`${name} waits for the next owner`, async () => {
    const owner = (await client.fetch(`/order/${key}`, { method: 'POST' })).headers.get('funk-owner');
    await cluster.kill(owner);
    await help();
    assert.equal(await until(() => client.get(`/order/${key}`)), expected);
    await cluster.restart(owner);
  });
}
