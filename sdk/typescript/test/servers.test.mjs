// One program under each server, with no routing written by hand. SERVERS names a copy of servers/ that is installed and built.
import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { createServer } from 'node:net';
import { after, afterEach, before, describe, test } from 'node:test';
import { Cluster } from 'funk-cluster/testing';
import { until } from './cluster.mjs';
import { issueToken } from './token.mjs';

const bun = [`node_modules/@oven/bun-${process.platform}-${process.arch.replace('arm64', 'aarch64')}/bin/bun`, '--no-install'];
const COMMANDS = {
  'Next.js': [process.execPath, 'node_modules/.bin/next', 'start', '--hostname', '127.0.0.1'],
  'Bun.serve': [...bun, 'bun.mjs'],
  'Hono on Node': [process.execPath, 'hono.mjs'],
  'Hono on Bun': [...bun, 'hono.mjs'],
  'Express on Bun': [...bun, 'express.mjs'],
};

async function freePort() {
  const server = createServer().listen(0, '127.0.0.1');
  await once(server, 'listening');
  const { port } = server.address();
  await once(server.close(), 'close');
  return port;
}

for (const [name, command] of Object.entries(COMMANDS)) {
  describe(name, () => {
    let cluster;
    before(async () => (cluster = await Cluster.start({ command, cwd: process.env.SERVERS, env: { FUNK_SHARDS: '16' } })));
    after(() => cluster?.stop());
    afterEach((t) => t.passed === false && t.diagnostic(cluster.logs()));
    const act = (key, action, ...input) => cluster.client.post(`/carts/${key}/${action}`, input);
    const valueOf = (key) => until(() => act(key, 'get'));

    test('a timer fires, with small and with large changes', async () => {
      for (const length of [1, 9000]) {
        await act(`timer-${length}`, 'setTimer', `fill:${length}`, { after: 0 });
        assert.equal(await valueOf(`timer-${length}`), 'x'.repeat(length));
      }
    });

    test('a call returns its reply, or its status', async () => {
      assert.equal(await act('caller', 'callAdd', 'callee', 2), 2);
      await assert.rejects(act('caller', 'callAdd', 'callee', -3), { status: 409 });
      assert.equal(await act('callee', 'get'), 2);
    });

    test('a message is handled, or rejected', async () => {
      for (const amount of [-1, 4]) await act('sender', 'sendAdd', 'receiver', amount);
      assert.deepEqual([await valueOf('receiver'), await valueOf('sender')], [4, 'too few']);
    });

    test('a job runs its steps, replays their errors, and waits for a signal', async () => {
      await act('job', 'startJob', 'fulfil');
      await cluster.skipWait('cart', 'job', 'fulfil', 'rest');
      await act('job', 'signalJob', 'fulfil', 'payment', 'paid');
      assert.deepEqual(await valueOf('job'), [1, 409, 'paid']);
    });

    test('an index is built', async () => {
      await act('writer', 'setWithoutTerms', 'indexed', 77);
      assert.deepEqual(await act('reader', 'find', 77), ['indexed']);
    });

    test('a client follows a log, and hundreds of readers block no write', async () => {
      assert.equal(await act('reader', 'broadcast', 'room', 300), 300);
      const entries = cluster.client.follow('/carts/room/followPosts');
      assert.equal((await entries.next()).value.value, 'first');
      await entries.return();
    });

    test('another spelling of a key, and the reserved path, are rejected', async () => {
      await assert.rejects(act('Ann', 'set', 1), { status: 404 });
      await assert.rejects(cluster.client.post('/.funk'), { status: 403 });
    });

    test('a job stops when it is cancelled', async () => {
      await act('cancelled', 'startJob', 'hang');
      await valueOf('cancelled');
      await act('cancelled', 'cancelJob', 'hang');
      await until(() => cluster.logs().includes('cancelled has stopped'));
    });

    // This test takes the place of the proxy, to see the response.
    test('SIGTERM ends the program, and its job uses up no attempt', async (t) => {
      const [PORT, token] = [await freePort(), issueToken(t)];
      const program = spawn(command[0], command.slice(1), { cwd: process.env.SERVERS, env: { ...process.env, PORT }, stdio: 'ignore' });
      t.after(() => program.kill('SIGKILL'));
      const exited = once(program, 'exit');
      const url = `http://127.0.0.1:${PORT}`;
      await until(() => fetch(url).then((response) => response.blob(), () => {}));
      const headers = { 'funk-caller': 'job', 'funk-job': 'terminate', 'funk-kind': 'cart', 'funk-key': 'a', 'funk-epoch': '1', 'funk-state': `${url}/${'0'.repeat(32)}` };
      assert.equal((await fetch(`${url}/.funk`, { method: 'POST', headers })).status, 403);
      assert.equal((await fetch(`${url}/.funk`, { method: 'POST', headers: { ...headers, 'funk-token': token } })).status, 501);
      await exited;
    });

    if (name.includes('Bun')) {
      test("a job outlasts the server's idle timeout", async () => {
        await act('slow', 'startJob', 'slow', { attempts: 1 });
        assert.equal(await valueOf('slow'), 'done');
      });
    }
  });
}
