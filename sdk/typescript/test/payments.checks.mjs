// Calls, rejections and converted keys. kinds.test.mjs runs these tests on its cluster.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { LogEnded, LogTrimmed } from 'funk-cluster';
import { until } from './cluster.mjs';

export function testPayments({ client, url }) {
  let lastKey = 100;
  const post = (path, body) => client.post(path, body);
  const valueOf = (kind, key) => until(() => post(`/${kind}/${key}/get`));
  /** Checks all rows at once, each with a key of its own. */
  const forAll = (rows, check) => Promise.all(rows.map((row) => check(++lastKey, row)));

  test('a call takes effect once when its request, message, timer or step runs again', () =>
    forAll([['settle'], ['untyped/settle'], ['message'], ['timer'], ['job', 'settle'], ['job', 'settle:2']], async (key, [action, input]) => {
      await post(`/payer/${key}/${action}`, input);
      assert.deepEqual([action, input, await valueOf('payer', key), await valueOf('wallet', key)], [action, input, [21, 10, 20], 21]);
    }));

  test('so does a call from a route without a key, when its client retries', () =>
    forAll(['express', 'listener', 'hono', 'fastify'], async (key, framework) => {
      assert.deepEqual([framework, await post(`/pay/${framework}/${key}`, {}), await post(`/pay/${framework}/${key}`, {})], [framework, 20, 40]);
    }));

  test('a call that differs from that of the first run is refused', async () => {
    const key = ++lastKey;
    await assert.rejects(post(`/pay/express/${key}`, { differs: true }), { status: 422 });
    assert.equal(await valueOf('wallet', key), 20);
  });

  test('equal calls of two steps are two calls', async () => {
    await post('/payer/1/job', 'twins');
    assert.deepEqual(await valueOf('payer', 1), [10, 20]);
  });

  test("a handler's error reaches its caller once, with its status", () =>
    forAll([['funk', 503], ['funk', 410], ['hono', 502], ['fastify', 404], ['express', 415], ['client', 404, 500]], async (key, [how, status, expected = status]) => {
      const response = await fetch(`${url}/payer/${key}/callThrow`, { method: 'POST', headers: { 'content-type': 'application/json' }, body: JSON.stringify([how, status]) });
      assert.deepEqual([response.status, await post(`/wallet/${key}/runs`), await post(`/wallet/${key}/get`)], [expected, 1, null]);
    }));

  test('the text of an unexpected error does not reach the caller', () =>
    forAll([['client', 404], ['hono', 500]], async (key, how) => {
      await assert.rejects(post(`/payer/${key}/callThrow`, how), { status: 500, message: /^the handler threw \w+; see the program's log$/ });
    }));

  test("Hono responds with a handler's FunkError, and with the body of a callee's exception", async () => {
    await assert.rejects(post('/payer/4/hono/refuse'), { status: 409, message: 'refused' });
    assert.equal(await post('/payer/4/get'), null);
    const response = await fetch(`${url}/payer/4/hono/relay`, { method: 'POST' });
    assert.deepEqual([response.status, response.headers.get('content-type'), await response.text()], [403, 'application/json', '{"need":5}']);
  });

  test('a caller can catch the error of a call, which says what has failed', () => {
    const invalid = [404, false, 'this key is not valid'];
    const rows = [[5, 503, true, 'refused'], ['', 400, false, 'a key cannot be empty'], [' ', ...invalid], ['9007199254740993', ...invalid], [2 ** 53, ...invalid]];
    return forAll(rows, async (key, [callee, ...expected]) => {
      await post(`/payer/${key}/catchThrow`, callee);
      assert.deepEqual(await valueOf('payer', key), expected);
    });
  });

  test('the errors of logs print with their names', () => assert.match(`${new LogEnded()} ${new LogTrimmed()}`, /^LogEnded: .* LogTrimmed: /));

  test('a rejected message changes nothing, and the next is handled', () =>
    forAll([['funk', 409], ['hono', 400]], async (key, how) => {
      await post(`/payer/${key}/sendThrow`, how);
      assert.equal(await valueOf('wallet', key), 1);
    }));

  test('a message is retried after any other error', () =>
    forAll([['funk', 429], ['funk', 503], ['client', 404], ['proxy'], ['callee']], async (key, how) => {
      await post(`/payer/${key}/sendThrow`, how);
      assert.ok((await valueOf('wallet', key)) >= 100, how.join());
    }));

  test('the sender of a rejected message is told', async () => {
    await post('/payer/2/sendBook');
    assert.deepEqual(await valueOf('payer', 2), [0, { kind: 'wallet', key: '2', status: 422, reason: 'too early é' }]);
  });

  test('messages and replies take codecs', async () => assert.deepEqual(await post('/payer/3/codecs'), [5, 'bigint', '0,255']));

  test('another spelling of a key that the framework converts reaches no entity', async () => {
    for (const [framework, key, ...spellings] of [['express', '7', '07', '7x', 'x'], ['fastify', '8', '008', '8.0', '0x8'], ['hono', 'ab-cd', 'AB-CD']]) {
      assert.equal(await post(`/payer/${key}/${framework}/claim`), 1);
      for (const spelling of spellings) {
        await assert.rejects(post(`/payer/${spelling}/${framework}/claim`), { status: 404 });
        assert.equal(await post(`/payer/${spelling}/get`), null);
      }
    }
  });

  test('a kind that converts its keys rejects another spelling on every way to an entity', async () => {
    await assert.rejects(post('/wallet/09/get'), { status: 404, message: 'write this key as 9' });
    for (const key of ['09', 'NaN', '9007199254740993']) assert.deepEqual(await post('/payer/9/reach', key), Array(6).fill(404));
  });
}
