// Kinds and their handlers behind the real proxy, which has no flags for timers, messages and jobs.
import assert from 'node:assert/strict';
import { spawnSync } from 'node:child_process';
import { test } from 'node:test';
import { startCluster, until } from './cluster.mjs';
import { testOrders } from './orders.checks.mjs';
import { testOwnProxy } from './own-proxy.checks.mjs';
import { testPayments } from './payments.checks.mjs';

const routes = ['user', 'cart', 'stock', 'note', 'account', 'unattached', 'order', 'process'].flatMap((kind) => ['--route', `/${kind}/{key} kind=${kind}`]);
const cluster = await startCluster('kinds.mjs', [...routes, '--feed', '64']);
const { client } = cluster;
const post = (path, body) => client.post(path, body);
const happens = (event) => until(async () => (await post('/keyless/events')).includes(event));

async function take(count, cart) {
  const found = [];
  for await (const { value } of client.follow(`/cart/${cart}/follow`)) if (found.push(value) === count) return found;
}

testOwnProxy(() => post('/cart/any/token'));

test('two kinds keep one key apart', async () => {
  await post('/user/42/set', 'Ann');
  await post('/cart/42/set', 'figs');
  await post('/cart/42/delete');
  assert.deepEqual([await post('/user/42/get'), await post('/cart/42/get')], ['Ann', null]);
});

test('a handler of changes gets each in order after its failure', async () => {
  await post('/keyless/list', 'é');
  await until(async () => (await post('/keyless/changes')).length >= 4);
  assert.deepEqual(await post('/keyless/changes'), [['é', 'value', null, ['figs']], ['é', 'row', 'figs', 3], ['é', 'entry', 0, 'made'], ['é', 'deleted', null, null]]);
  await happens('the copy was reset');
});

test('a handler fails if the proxy has used another key or kind', async () => {
  for (const [path, message] of [
    ['/cart/a/as-user', /for the kind user, but the proxy has used cart.*kind=user/],
    ['/cart/a/other/b', /another key/],
    ['/cart/a/misspelt', /name of its parameter/],
    ['/unrouted/a', /no entity.*\{key\} kind=cart/],
  ]) {
    await assert.rejects(post(`${path}/set`, 1), { status: 500, message });
  }
  assert.equal(await post('/cart/a/get'), null);
});

test('a value takes a codec', async () => {
  assert.deepEqual([await post('/note/n/visit'), await post('/note/n/visit')], [[0], [0, 1]]);
});

test('an older program cannot damage a value of a newer version', async () => {
  await post('/account/ann/old/set', { balance: 150 });
  assert.deepEqual(await post('/account/ann/get'), { cents: 150 });
  assert.deepEqual(await post('/account/ann/old/get'), { balance: 150 });
  await post('/account/ann/set', { cents: 151 });
  for (const path of ['old/get', 'old/set', 'untyped/get', 'untyped/set']) await assert.rejects(post(`/account/ann/${path}`, 0), { status: 500, message: /version/ });
  assert.deepEqual(await post('/account/ann/get'), { cents: 151 });
});

test('a value of a newer version fails only its own entry of a page', async () => {
  await post('/account/rolled-a/set', { cents: 1 });
  await post('/account/rolled-b/old/set', { balance: 2 });
  assert.deepEqual(await post('/keyless/oldBalances', 'rolled-'), [500, 2]);
});

test('messages of one shape reach the handlers of their types', async () => {
  for (let round = 0; round < 2; round++) await post('/cart/buyer/send', ['fig', 'Reserve']);
  assert.deepEqual(await take(2, 'buyer'), ['reserved', 'sold out']);
});

test('work without a handler is rejected at once, and clients cannot post any', async () => {
  await assert.rejects(post('/cart/c/send', ['fig', 'Unknown']), /stock has no handler for the message Unknown/);
  await assert.rejects(post('/cart/c/setTimer', ['reminder', 1]), /no handler for the timer reminder/);
  await assert.rejects(post('/cart/c/startJob', 'remind'), /no handler for the job remind/);
  await assert.rejects(post('/unattached/c/setTimer', ['remind', 1]), /attach\(/);
  await assert.rejects(post('/.funk'), { status: 403 });
});

test('a timer and a call have the trace of their request', async () => {
  const trace = '0af7651916cd43dd8448eb211c80319c';
  const headers = { 'content-type': 'application/json', traceparent: `00-${trace}-b7ad6b7169203331-01` };
  await client.fetch('/cart/traced/setTimer', { method: 'POST', headers, body: JSON.stringify(['remind', 0]) });
  assert.deepEqual(await take(1, 'traced'), [['', trace]]);
  assert.match(await post('/keyless/trace', headers.traceparent), new RegExp(trace));
});

test('a test fires a timer early', async () => {
  await post('/cart/slow/setTimer', ['remind:twice', 3600]);
  await cluster.fireTimer('cart', 'slow', 'remind:twice');
  await assert.rejects(cluster.fireTimer('cart', 'slow', 'remind:twice'), { status: 404 });
  assert.deepEqual(await take(1, 'slow'), [['twice', null]]);
  await happens('slow reminded');
});

test('a job stops when it is cancelled', async () => {
  await post('/cart/cancelled/startJob', 'ship');
  await take(1, 'cancelled');
  await post('/cart/cancelled/cancelJob', 'ship');
  await happens('cancelled: the work was cancelled, or has moved to another node');
});

test('a job stops when the program shuts down, and runs again', async () => {
  await post('/cart/stopped/startJob', 'ship');
  await take(1, 'stopped');
  await post('/keyless/terminate');
  assert.deepEqual(await take(3, 'stopped'), ['attempt 1', 'attempt 2', 'shipped']);
  for (const event of ['stopped: the program is shutting down', 'terminated']) await happens(event);
});

test('a job does not keep a signal from ending the process', () => {
  const script = `
    import { cancelWith } from '../dist/cancellation.js';
    const controller = new AbortController();
    controller.signal.onabort = () => console.log('aborted');
    cancelWith({ once() {}, destroy() {} }, controller, true);
    setTimeout(() => {}, 60_000);
    process.kill(process.pid, 'SIGTERM');`;
  const { signal, stdout } = spawnSync(process.execPath, ['--input-type=module', '--eval', script], { cwd: new URL('.', import.meta.url), encoding: 'utf8' });
  assert.deepEqual([signal, stdout], ['SIGTERM', 'aborted\n']);
});

test('a call returns its reply or its rejection, and a cycle fails', async () => {
  assert.equal(await post('/cart/c/call', ['plum', 'Add', 5]), 5);
  await assert.rejects(post('/cart/c/call', ['plum', 'Reject']), { status: 409, message: 'rejected' });
  assert.equal(await post('/cart/c/call', ['plum', 'Relay', ['pear', 'kiwi']]), 'kiwi');
  await assert.rejects(post('/cart/c/call', ['plum', 'Relay', ['pear', 'plum']]), { status: 508 });
  assert.equal(await post('/stock/plum/get'), 5);
});

test('a route without a key creates an entity, once for each idempotency key', async () => {
  const add = (idempotencyKey) => post('/keyless/add', { key: 'new é', idempotencyKey });
  assert.deepEqual([await add('a'), await add('a'), await add(), await add()], [1, 1, 2, 3]);
});

test('transactions run in the order in which they were begun', async () => {
  await post('/keyless/burst', { key: 'burst', count: 12 });
  assert.deepEqual(await take(11, 'burst'), [0, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11]);
  assert.deepEqual(await post('/keyless/nested', 'nested'), [1, 1]);
});

test('the failure of a transaction that nothing awaits is logged', async () => {
  await post('/keyless/ignored', 'ignored');
  await until(() => cluster.logs().includes('changed its owner'));
  await happens('terminated');
});

test('callbacks run after a commit, and only then', async () => {
  await assert.rejects(post('/cart/fail/announce', 'fail'), /deliberate/);
  for (const how of ['rollback', 'commit', 'respond']) await post(`/cart/${how}/announce`, how);
  for (const how of ['commit', 'respond']) await happens(`${how} saw ${how}`);
  assert.equal((await post('/keyless/events')).filter((event) => event.includes(' saw ')).length, 2);
});

test('a program waits for a log to grow', async () => {
  await post('/cart/room/set', 'open');
  assert.deepEqual(await post('/cart/room/wait', { timeout: 0.05 }), []);
  await assert.rejects(post('/cart/room/wait', { isLocked: true }), /commit\(\) first/);
  const [waiting, tail] = [post('/cart/room/wait', {}), post('/keyless/tail', { key: 'room', count: 2 })];
  await post('/cart/room/record', 'a');
  const [{ id, value }] = await waiting;
  await post('/cart/room/record', 'b');
  assert.deepEqual([value, (await post('/cart/room/wait', { after: id }))[0].value, await tail], ['a', 'b', ['a', 'b']]);
});

async function recreate(key) {
  await post(`/cart/${key}/delete`);
  await post(`/cart/${key}/record`, 'of the next owner');
}

test('tail and wait end with their entity', async () => {
  await post('/cart/private/record', 'a');
  const [{ id }] = await post('/cart/private/wait', {});
  await post('/keyless/openReader', { key: 'private' });
  assert.equal(await post('/keyless/advance', 'private'), 'a');
  await recreate('private');
  assert.deepEqual(await post('/keyless/advance', 'private'), ['LogEnded', 410]);
  assert.deepEqual(await post('/cart/private/wait', { after: id }), ['LogEnded', 410]);
});

test('the tail of a transaction reads only the entity that it has seen or created', async () => {
  await post('/cart/replaced/set', 'ann');
  for (const key of ['replaced', 'created', 'brief']) await post('/keyless/authoriseReader', key);
  await post('/cart/created/record', 'a');
  assert.equal(await post('/keyless/advance', 'created'), 'a');
  for (const key of ['replaced', 'brief']) {
    await recreate(key);
    assert.deepEqual(await post('/keyless/advance', key), ['LogEnded', 410], key);
  }
});

test('the reader of an empty key is authorised again when the key gets an entity', async () => {
  for (const answer of [undefined, false, true]) {
    const key = `empty-${answer}`;
    await post('/keyless/watchEmpty', { key, answer });
    const next = post('/keyless/advance', key);
    // The proxy binds a reader at its first request.
    await happens(`${key} waits`);
    await post(`/cart/${key}/record`, 'a');
    assert.deepEqual(await next, answer ? 'a' : ['LogEnded', 410]);
  }
});

test('a tail ends unless its reader is authorised again', async () => {
  for (const entry of 'abcd') await post('/cart/rechecked/record', entry);
  assert.deepEqual(await post('/keyless/readSlowly', { key: 'rechecked' }), ['a', 'LogEnded']);
  assert.deepEqual(await post('/keyless/readSlowly', { key: 'rechecked', answers: [true, true, true, false] }), ['a', 'b', 'c', 'LogEnded']);
});

test('a tail by key rechecks its reader before the first entry', async () => {
  await post('/cart/foreign/record', 'a');
  assert.deepEqual(await post('/keyless/readSlowly', { key: 'foreign', answers: [false] }), ['LogEnded']);
});

test('tail and wait report a gap', async () => {
  for (const [key, skipsGaps] of [['strict'], ['lenient', true]]) {
    await post(`/cart/${key}/record`, 'a');
    const [{ id }] = await post(`/cart/${key}/wait`, {});
    await post('/keyless/openReader', { key, skipsGaps });
    await post('/keyless/advance', key);
    for (const entry of 'bc') await post(`/cart/${key}/record`, entry);
    await post(`/cart/${key}/keepLast`, 1);
    const waited = await post(`/cart/${key}/wait`, { after: id, skipsGaps });
    for (const found of [await post('/keyless/advance', key), waited[0].value ?? waited]) assert.deepEqual(found, skipsGaps ? 'c' : ['LogTrimmed', 410]);
  }
  assert.equal((await post('/keyless/events')).filter((event) => event === 'lenient has a gap').length, 2);
});

test('queued transactions fail one by one, and run their callbacks in order', async () => {
  for (const pipelined of [false, true]) {
    assert.deepEqual(await post('/keyless/count', { key: `queued-${pipelined}`, pipelined }), [[1, 2, 413, 3, 4, 412, 5, 6], [1, 2, 3, 4, 5, 6]]);
  }
});

test('a backlog of writes is merged, and each keeps its place and its own outcome', async () => {
  const { results, announced, stored, submits } = await post('/keyless/backlog', 'backlog');
  const expected = [...Array(150).keys()].filter((number) => ![20, 60, 100].includes(number));
  assert.deepEqual([results, stored, announced], [{ 20: 413, 40: 40, 60: 409, 100: 412 }, expected, expected]);
  assert.ok(submits < 30, `${submits} commits`);
});

testPayments(cluster);
testOrders(cluster);
