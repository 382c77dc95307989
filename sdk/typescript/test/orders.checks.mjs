// Indexes, steps and repeating timers. kinds.test.mjs runs these tests on its cluster.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { until } from './cluster.mjs';

const FRAMEWORKS = ['express', 'hono', 'fastify'];

export function testOrders(cluster) {
  const { client } = cluster;
  const on = (kind) => (key, action, input = null, framework = 'express') => client.post(`/${kind}/${encodeURIComponent(key)}/${framework}/${action}`, input);
  const [order, process] = [on('order'), on('process')];
  const find = (index, query) => client.post('/orders/find', [index, query]);
  const keys = (index, query) => client.post('/orders/findAll', [index, query]);
  const events = (key) => client.post('/orders/events', key);
  const resultOf = (key) => until(async () => (await process(key, 'get'))?.result);
  const start = (key, ...job) => process(key, 'method', ['startJob', ...job]);
  const signal = (key, job, name, value, framework) => process(key, 'method', ['signalJob', job, name, value], framework);
  const waits = (key, name) => until(async () => JSON.stringify((await (await fetch(`${cluster.console}/entity?kind=process&key=${key}`)).json()).job_statuses).includes(name));

  test('an index is built for the values of an older program, and repaired after its changes', async () => {
    await order('old', 'set', [{ status: 'built' }], 'old');
    assert.deepEqual(await keys('status', { equal: 'built' }), ['old']);
    await order('old', 'set', [{ status: 'repaired' }], 'old');
    assert.deepEqual([await keys('status', { equal: 'built' }), await keys('status', { equal: 'repaired' })], [[], ['old']]);
    assert.ok((await events('old')).includes('asked for terms'));
    // No build may still be running in the next tests.
    for (const index of ['total', 'tags']) await keys(index, {});
  });

  for (const framework of FRAMEWORKS) {
    test(`${framework}: terms are committed with the last value, and leave with it`, async () => {
      const [key, status] = [`é +&${framework}`, `${framework} %+\n\0é`];
      await order(key, 'set', [{ status: 'replaced', tags: ['replaced'] }, { status }], framework);
      assert.deepEqual([await keys('status', { equal: status }), await keys('tags', { equal: 'replaced' })], [[key], []]);
      const { entries } = await order(key, 'setAndFind', [{ status: 'next' }, 'status', { prefix: framework, values: true }], framework);
      assert.deepEqual(entries, [{ key, term: Buffer.from(status).toJSON(), value: { status } }]);
      assert.deepEqual(await keys('status', { equal: 'next' }), [key]);
      // The transaction has its terms, so they do not come from a later repair by the proxy.
      assert.deepEqual(await order(key, 'setAndListTerms', [[{ status: 'replaced' }, { status: 'last' }], 'status'], framework), ['last']);
      await order(key, 'delete', null, framework);
      assert.deepEqual(await keys('status', { equal: 'last' }), []);
    });

    test(`${framework}: a step runs until it has a result, and a signal is committed with its request`, async () => {
      await start(framework, 'fulfil', { backoff: 0.01 });
      await waits(framework, 'payment');
      await assert.rejects(process(framework, 'signalAndFail', 'fulfil', framework), /deliberate/);
      assert.equal(await signal(framework, 'fulfil', 'payment', { cents: 5 }, framework), true);
      assert.deepEqual(await resultOf(framework), [7, { cents: 5 }, { first: 0, next: 1 }, 1]);
      const [id, ...rest] = await events(framework);
      assert.match(id, /^[0-9a-f]{32}$/);
      assert.deepEqual(rest, [id, 'nothing']);
    });
  }

  test('stored outcomes take no request, repeat no change, and still count events and use up their names', async () => {
    await start('replayed', 'replayed', { attempts: 2, backoff: 0.01 });
    assert.match(JSON.stringify(await resultOf('replayed')), /small.* twice/);
    assert.deepEqual((await events('replayed')).slice(0, 3), [[true, 255, 'é', null, 1], [false, 255, 'é', null, 1], [1, 2]]);
  });

  test('a value that middleware without the kind sets last has its own terms', async () => {
    await order('mixed', 'set', [{ status: 'last' }], 'mixed');
    assert.deepEqual([await keys('status', { equal: 'first' }), await keys('status', { equal: 'last' })], [[], ['mixed']]);
  });

  test('queries have bounds, a direction and pages', async () => {
    const totals = { a: -3, b: 2, c: 10, d: 10.5 };
    for (const [key, total] of Object.entries(totals)) await order(`paged-${key}`, 'set', [{ customer: 'ann', total }]);
    await order('other', 'set', [{ customer: 'anne', total: 3 }]);
    for (const [query, expected] of [
      [{ prefix: ['ann'], limit: 3 }, 'abcd'],
      [{ prefix: ['ann'], limit: 1, reverse: true }, 'dcba'],
      [{ from: ['ann', 2], through: ['ann', 10] }, 'bc'],
      [{ after: ['ann', 2], before: ['ann', 10.5] }, 'c'],
      [{ from: ['ann'], through: ['ann'] }, 'abcd'],
      [{ after: ['ann'], before: ['anne'] }, ''],
    ]) {
      assert.deepEqual(await keys('total', query), [...expected].map((key) => `paged-${key}`));
    }
    const count = (upTo) => client.post('/orders/count', ['total', { prefix: ['ann'] }, upTo]);
    assert.deepEqual([await count(3), await count(9)], [3, 4]);
    const first = await find('keys', { prefix: 'paged-', limit: 3, values: true });
    const last = await find('keys', { prefix: 'paged-', limit: 3, cursor: first.next });
    assert.deepEqual([first.entries.map(({ value }) => value.total), last.entries.map(({ key }) => key), last.next], [[-3, 2, 10], ['paged-d'], undefined]);
  });

  test('terms are set one by one', async () => {
    for (const term of ['..', '', 'a/?b']) await order('labelled', 'method', ['addTerm', 'label', term]);
    await order('labelled', 'method', ['removeTerm', 'label', 'a/?b']);
    assert.deepEqual(await order('labelled', 'terms', 'label'), [[], [46, 46]]);
    assert.deepEqual(await keys('label', { equal: '', values: true }), ['labelled']);
    await order('labelled', 'method', ['clearTerms', 'label']);
    assert.deepEqual(await keys('label', {}), []);
  });

  test('mistakes in terms and queries are rejected', async () => {
    await assert.rejects(order('bad', 'set', [{ tags: 'text' }]), /index tags of the kind order.*array of terms/);
    await assert.rejects(order('bad', 'set', [{ tags: [null] }]), /index tags.*null is no term/);
    await assert.rejects(order('bad', 'set', [{ tags: ['x'.repeat(257)] }]), /256/);
    await assert.rejects(order('bad', 'method', ['addTerm', 'status', 'x']), /come from the value/);
    await assert.rejects(find('status', { term: 'x' }), /no condition term/);
    await assert.rejects(client.post('/orders/undefinedPrefix', null), /undefined is no term/);
    await assert.rejects(find('status', 'unpaid'), /a query is an object/);
    await assert.rejects(find('status', { cursor: '!' }), { status: 400 });
    assert.equal(await order('bad', 'get'), null);
  });

  test('a signal before its wait is kept, and one after the timeout is rejected', async () => {
    assert.deepEqual(await process('early', 'startAndSignal', ['fulfil', 'early']), [true, false]);
    await start('late', 'fulfil:0.05');
    assert.deepEqual([(await resultOf('early'))[1], (await resultOf('late'))[1]], ['early', 'timeout']);
    assert.equal(await signal('late', 'fulfil:0.05', 'payment', 1), false);
  });

  for (const [how, expected] of Object.entries({ catch: [], commit: [], forget: [], beside: ['finished'], callback: ['callback'] })) {
    test(`a job does not get past a wait: ${how}`, async () => {
      await start(how, `evade:${how}`, { attempts: 1 });
      await waits(how, '"go"');
      await until(async () => (await events(how)).length >= expected.length);
      assert.equal(await process(how, 'get'), null);
      assert.equal(await signal(how, `evade:${how}`, 'go', 'signalled'), true);
      assert.deepEqual([await resultOf(how), await events(how)], ['signalled', expected]);
    });
  }

  test('a job that fails for good reaches the handler, even if it catches an error of the SDK', async () => {
    const reasons = { always: /attempt 2/, giveUp: /^no card é$/, twice: /"reserve"/, unstorable: /type Date/, nested: /one transaction/ };
    await Promise.all(Object.entries(reasons).map(async ([how, expected]) => {
      await start(how, `fail:${how}`, how === 'giveUp' ? {} : { attempts: 2, backoff: 0.01, maxBackoff: 0.02 });
      const [job, hold, reason] = await resultOf(how);
      assert.deepEqual([job, hold], [`fail:${how}`, 'hold']);
      assert.match(reason, expected);
    }));
    await assert.rejects(start('bad', 'fail', { retries: 1 }), /no retries; use attempts/);
  });

  test('without that handler the job just ends', async () => {
    await order('unhandled', 'method', ['startJob', 'fail:giveUp']);
    await until(async () => !(await order('unhandled', 'method', ['hasJob', 'fail:giveUp'])));
    assert.equal(await order('unhandled', 'get'), null);
  });

  test('no other step commits a part of an update, and a job waits for its steps', async () => {
    await start('together', 'together', { attempts: 1 });
    assert.deepEqual(await resultOf('together'), ['d']);
  });

  test('timers and messages know their attempt', async () => {
    await process('timer', 'method', ['setTimer', 'flaky', { after: 0 }]);
    await process('message', 'send');
    const forged = await client.fetch('/process/request/express/attempt', { method: 'POST', headers: { 'funk-attempt': '9' }, body: 'null' });
    assert.deepEqual([await resultOf('timer'), await resultOf('message'), await forged.json()], [2, 2, 1]);
  });

  test('timers repeat', async () => {
    const repeat = (key, times) => process(key, 'method', ['setRepeatingTimer', 'tick', times]);
    await repeat('ticks', { every: 0.1 });
    await repeat('cron', { cron: '30 9 1 7 *', zone: 'Etc/GMT+3' });
    assert.match(await process('cron', 'method', ['timer', 'tick']), /-07-01T12:30:00/);
    for (const times of [60, { every: 1, cron: '* * * * *' }, { cron: '* * * * *', timeZone: 'UTC' }]) await assert.rejects(repeat('cron', times), /give the times as/);
    await assert.rejects(repeat('cron', { cron: '* * * * *', zone: 'Mars' }), /Mars/);
    assert.equal(await resultOf('ticks'), 3);
  });

  test('a timer is scheduled at the start, knows its time, and an expression can be checked', async () => {
    assert.equal(await resultOf('scheduled'), true);
    assert.equal(await client.post('/orders/checkCron', ['0 9 * * *', 'Etc/GMT+3']), true);
    await assert.rejects(client.post('/orders/checkCron', ['0 25 * * *']), { status: 422 });
    await assert.rejects(process('long', 'method', ['setTimer', `tick:${'x'.repeat(128)}`, { after: 1 }]), /at most 128/);
  });

  test('the last changes of a job are committed once, also if it leaves a wait behind', async () => {
    await start('leftover', 'leftover');
    assert.equal(await client.post('/orders/result', 'leftover'), 1);
  });

  test('a test skips the time of a wait', async () => {
    await start('skipped', 'fulfil:86400');
    await cluster.skipWait('process', 'skipped', 'fulfil:86400', 'payment');
    assert.equal((await resultOf('skipped'))[1], 'timeout');
    await assert.rejects(cluster.skipWait('process', 'skipped', 'fulfil:86400'), { status: 404 });
  });

  test('an old value without valid terms fails the queries of its index, and can still be changed', async () => {
    await order('invalid', 'set', [{ tags: ['skipped', null] }], 'old');
    const refused = await fetch(`${cluster.url}/orders/find`, { method: 'POST', body: JSON.stringify(['tags', { equal: 'skipped' }]) });
    assert.equal(refused.status, 503);
    await order('invalid', 'merge', { status: 'changed' });
    assert.deepEqual(await keys('status', { equal: 'changed' }), ['invalid']);
    await order('invalid', 'merge', { tags: ['skipped'] });
    assert.deepEqual(await keys('tags', { equal: 'skipped' }), ['invalid']);
  });

  // Last, because the index stays incomplete: no running program derives its new version.
  test('a query fails while its index is incomplete, and so does one for an older version', async () => {
    const query = (index) => fetch(`${cluster.url}/orders/find`, { method: 'POST', body: JSON.stringify([index]) });
    const newer = await query('newer');
    assert.equal(newer.status, 503);
    assert.match(await newer.text(), /incomplete/);
    assert.match(await (await query('status')).text(), /version/);
  });
}
