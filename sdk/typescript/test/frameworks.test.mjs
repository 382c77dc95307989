// A success stores all its writes, and a failure none, whatever middleware surrounds the handler.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { startCluster, until } from './cluster.mjs';

const cluster = await startCluster('frameworks.mjs', ['--route', '/*/{key} kind=counter state=inline', '--route', '/unawaited/* state=url']);
const { client } = cluster;

for (const row of await client.get('/rows')) {
  test(row, async () => {
    let count = 0;
    async function write(query, headers) {
      const response = await client.fetch(`/${row}/${row}?${query}`, { headers: { origin: 'http://test', ...headers } });
      assert.ok(response.status < 400, `${query}: ${response.status}`);
      if (response.status === 200) assert.equal(await response.text(), query.includes('fail') ? 'forgiven' : 'x'.repeat(2000));
      if (!query.includes('fail')) count++;
      assert.deepEqual(await client.get(`/stored/${row}`), [count, count], query);
      return response;
    }

    const before = await client.get('/calls');
    const first = await write('');
    // Reading the stored state makes one call.
    assert.equal((await client.get('/calls')) - before - 1, row.endsWith('-unseen') ? 1 : 0);
    for (const query of ['read', 'bytes=5000', 'read&bytes=5000', 'fail', 'read&fail']) await write(query);
    // Without the second header, fetch asks the server to ignore the first.
    const etag = first.headers.get('etag');
    if (etag) assert.equal((await write('', { 'if-none-match': etag, 'cache-control': 'max-age=0' })).status, 304);
  });
}

for (const row of await client.get('/error-rows')) {
  test(`${row}: an error that the SDK does not catch discards the changes`, async () => {
    for (const query of ['', 'read']) {
      assert.equal(await (await client.fetch(`/${row}/${row}?${query}`)).text(), 'forgiven');
      assert.deepEqual(await client.get(`/stored/${row}`), [0, 0]);
    }
  });
}

test('an error from which the program has recovered before its handler discards nothing', async () => {
  await client.get('/recovered/recovered');
  assert.deepEqual(await client.get('/stored/recovered'), [1, 1]);
});

test('a success that overtakes the handler fails', async () => {
  for (const row of ['impatient', 'impatient-unseen']) {
    await assert.rejects(client.get(`/${row}/${row}`), { status: 500 });
    assert.deepEqual(await client.get(`/stored/${row}`), [0, 0]);
  }
});

test('an update that is not awaited is stored', async () => {
  await client.get('/unawaited/unawaited');
  assert.deepEqual(await client.get('/stored/unawaited'), [1, 0]);
});

test('a late write is logged, and the process lives on', async () => {
  const before = await client.get('/calls');
  await client.get('/late/late');
  await until(() => cluster.logs().match(/this entity is closed/g)?.length === 2);
  assert.deepEqual(await client.get('/stored/late'), [0, 0]);
  assert.equal(await client.get('/calls'), before + 1);
});

test('a late write aborts a stream', () => assert.rejects(fetch(`${cluster.url}/stream/stream`).then((response) => (response.ok ? response.text() : assert.fail()))));
