// Tries, limits, kept jobs, unread signals, versions and the manual's patterns, behind the real proxy.
import assert from 'node:assert/strict';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after, test } from 'node:test';
import { Kind, Limit } from 'funk-cluster';
import { Cluster } from 'funk-cluster/testing';
import { startCluster, until } from './cluster.mjs';
import { ORDERS, READERS } from './replays.mjs';
import { FORGETFUL_JOBS } from './unobserved.mjs';

const folder = mkdtempSync(join(tmpdir(), 'funk-version-'));
after(() => rmSync(folder, { recursive: true }));
process.env.VERSION_FILE = join(folder, 'version');
writeFileSync(process.env.VERSION_FILE, '1');
// The restart would wait longer for the request that awaits a job.
const cluster = await startCluster('jobs.mjs', ['--shutdown-timeout', '2']);
const { client } = cluster;

let lastKey = 0;

/** An entity with a new key. */
function create(kind, key = String(++lastKey)) {
  const entity = {
    key,
    /** Each call is the name of a method and its parameters. */
    transact: (...calls) => client.post(`/${kind}/${key}`, calls),
    start: (job, policy) => entity.transact(['startJob', job, policy ?? {}]),
    signal: async (job, name, value) => assert.deepEqual(await entity.transact(['signalJob', job, name, value]), [true]),
    result: (job) => client.get(`/result/${kind}?key=${key}&job=${job}`),
    run: (job) => entity.start(job, { attempts: 1 }).then(() => entity.result(job)),
    /** Waits until there are so many. */
    notes: (count = 0) => until(() => client.get(`/${kind}/${key}/notes`).then((notes) => notes.length >= count && notes)),
  };
  return entity;
}

test('parallel steps commit only their last try', async () => {
  const trial = create('trial');
  assert.deepEqual(await trial.run('credit'), [[3, 3], 1, 1, 6, ['a 3', 'b 3']]);
  assert.deepEqual((await trial.notes()).sort(), ['a 3', 'b 3']);
});

test('a try continues after its own rollback, and its own commit is final', async () => {
  const trial = create('trial');
  assert.deepEqual([await trial.run('commit'), await trial.notes()], [null, ['committed']]);
});

test('a try that has read an outdated value fails, and loses no update', async () => {
  assert.deepEqual(await create('trial').run('conflict'), [11, [true, 1], 'committed']);
});

test('a try that times out or loses a race changes nothing', async () => {
  const trial = create('trial');
  assert.deepEqual([await trial.run('hang'), await trial.notes()], [['timeout', 410], []]);
});

test('a read of another branch does not disable the timeout of a race', async () => {
  assert.equal(await create('trial').run('locked'), 'timeout');
});

test('the steps of a race have their own retries', async () => {
  assert.deepEqual(await create('trial').run('race'), { name: 'eager', value: 3 });
});

test('of steps that end at once, only the winner commits', async () => {
  const trial = create('trial');
  assert.deepEqual([await trial.run('tie')], await trial.notes());
});

test('a faulty retry function does not disable attempts', async () => {
  assert.deepEqual(await create('trial').run('faulty-retry'), [2, 2, 2, 2]);
});

test('a retry and a signal arrive while another step runs', async () => {
  const trial = create('trial');
  await trial.start('beside', { attempts: 1 });
  assert.deepEqual(await trial.notes(1), ['flaky 3']);
  await trial.signal('beside', 'go', 'signal');
  assert.equal(await trial.result('beside'), 'signal');
});

test('retry gets the original error, and the job gets its stored copy at once', async () => {
  const seen = await create('lenient').run('classify');
  assert.match(seen.pop(), /the property details .* classify the error inside the step/);
  assert.deepEqual(seen, [true, [10_000, 1], [10_000, 2]]);
});

for (const job of FORGETFUL_JOBS) {
  test(`a failed step that nothing awaits runs again: ${job}`, async () => {
    const parcel = create('parcel');
    await parcel.start(job, { attempts: 3, backoff: 0.001 });
    assert.deepEqual([await parcel.result(job), (await parcel.notes()).sort()], [null, ['figs', 'rice', 'tea']]);
  });
}

test('a change after steps that nothing awaits takes effect once', async () => {
  const parcel = create('parcel');
  await parcel.start('last-change', { attempts: 3, backoff: 0.001 });
  assert.deepEqual([await parcel.result('last-change'), await parcel.notes()], [null, ['figs', 'tea', 'done']]);
});

test('an error that the job awaits later is handled', async () => {
  assert.deepEqual(await create('parcel').run('late'), ['no carrier for tea', 'no carrier for rice']);
});

test("any rejection that nothing awaits fails the job, and not the job's process", async () => {
  assert.match((await create('parcel').run('own-error')).failed, /no label/);
});

test('a group of errors names its members', async () => {
  for (const job of ['group', 'callbacks']) assert.match((await create('parcel').run(job)).failed, /no carrier for tea; no carrier for rice/);
});

test("an action's own AbortError fails its step", async () => {
  assert.deepEqual(await create('parcel').run('aborted'), ['AbortError', 'TimeoutError']);
});

test('a change, a message, a commit and a call outside steps take effect once', async () => {
  const seller = create('seller');
  assert.deepEqual([await seller.run('pay'), await seller.notes()], [[1, 1], ['appended', 'committed']]);
  assert.deepEqual(await create('seller', `${seller.key}-callee`).notes(), ['called']);
  assert.deepEqual(await create('seller', `${seller.key}-other`).notes(2), ['sent', 'last']);
});

test('a call that nothing awaits fails its job', async () => {
  assert.match((await create('seller').run('forget-call')).failed, /the handler threw/);
});

for (const [kind, how] of [['seller', 'end'], ['seller', 'commit'], ['seller', 'step'], ['reverting', 'end'], ['reverting', 'snapshot']]) {
  test(`a job does not overwrite a change that it has not seen: ${kind} ${how}`, async () => {
    const order = create(kind);
    await order.transact(['set', { address: 'old' }]);
    assert.deepEqual([await order.run(`pack:${how}`), await order.transact(['get'])], [null, [{ address: 'new', status: 'packed' }]]);
  });
}

for (const [kind, how] of [['seller', 'end'], ['seller', 'step'], ['reverting', 'end']]) {
  test(`a read after a merged write gets the merged value: ${kind} ${how}`, async () => {
    const order = create(kind);
    await order.transact(['set', { address: 'old' }]);
    assert.deepEqual([await order.run(`reread:${how}`), await order.transact(['get'])], ['new', [{ address: 'new', status: 'packed' }]]);
  });
}

for (const [job, { before, after, notes }] of Object.entries(READERS)) {
  test(`a job that reads its entity takes effect as if it had run once: ${job}`, async () => {
    const account = create('account');
    await account.transact(['set', before], ['startJob', job, { attempts: 2, backoff: 0.001 }]);
    assert.deepEqual([await account.result(job), await account.transact(['get']), await account.notes()], [null, [after], notes]);
  });
}

test('a job that polls its entity sees a change', async () => {
  const account = create('account');
  await account.transact(['set', { isReady: false }], ['startJob', 'poll']);
  await account.notes(1);
  await account.transact(['set', { isReady: true }]);
  assert.deepEqual([await account.result('poll'), await account.notes()], [null, ['polling', 'go']]);
});

test('a step does not run again after the job has compensated for its error', async () => {
  const account = create('account');
  await account.start('refund', { attempts: 3, backoff: 0.001 });
  assert.match((await account.result('refund'))?.failed, /after acting on it.*ship has failed/);
  assert.deepEqual(await account.transact(['resumeJob', 'refund']), [true]);
  assert.match((await account.result('refund'))?.failed, /after acting on it/);
  assert.deepEqual(await account.notes(), ['refund']);
});

test('a step runs again if the job awaits its error only after other steps', async () => {
  const account = create('account');
  await account.start('background', { attempts: 2, backoff: 0.001 });
  assert.deepEqual([await account.result('background'), await account.notes()], [null, ['pack', 'label', 'notify']]);
});

test('a job continues if it no longer asks for an earlier outcome', async () => {
  const account = create('account');
  assert.deepEqual([await account.run('shortened'), await account.notes()], [null, ['removed', 'kept', 'end']]);
});

for (const how of Object.keys(ORDERS)) {
  test(`parallel steps end in the same order in each attempt: ${how}`, async () => {
    const account = create('account');
    assert.deepEqual([await account.run(`order-${how}`), await account.notes()], [null, ['book y', 'confirm y']]);
  });
}

test('the changes before a job gives up are committed', async () => {
  const account = create('account');
  assert.deepEqual([await account.run('give-up'), await account.notes()], [{ failed: 'late' }, ['charge', 'refund']]);
});

test('a second start compensates for the first, unless that is cancelled', async () => {
  const seat = create('seat');
  await seat.start('book');
  await seat.notes(1);
  await seat.start('book');
  await seat.notes(3);
  await seat.transact(['cancelJob', 'book'], ['startJob', 'book']);
  assert.deepEqual(await seat.notes(4), ['reserved', 'released: a new start has replaced the job', 'reserved', 'reserved']);
});

test("a kept job outlasts another job's failure handler, ensureJob and startJob", async () => {
  const seat = create('seat');
  assert.match((await seat.run('broken')).failed, /^(?!.*POST).*no carrier/);
  await seat.transact(['ensureJob', 'broken']);
  await assert.rejects(seat.start('broken'), /is kept/);
  assert.deepEqual(await seat.transact(['resumeJob', 'broken']), [true]);
});

test('a job gives up even if the stored copy has lost that cause', async () => {
  assert.deepEqual(await create('trial').run('large-cause'), { failed: 'no card' });
});

test('a plain action gets only its id, and what it leaves running loses the entity', async () => {
  assert.deepEqual(await create('lenient').run('leftover'), [1, 410]);
});

for (const [kind, job, failures] of [['trial', 'ship', 1], ['guarded', 'ship', 1], ['guarded', 'give-up', 2]]) {
  test(`a resumed job repeats no stored step, and keeps its ids: ${kind} ${job}`, async () => {
    const entity = create(kind);
    await entity.start(job);
    for (let count = 0; count < failures; count++) {
      assert.match((await entity.result(job)).failed, /busy|no carrier/);
      assert.deepEqual(await entity.transact(['resumeJob', job], ['resumeJob', job]), [true, false]);
    }
    const runs = await entity.result(job);
    assert.deepEqual(runs.map(([name, number]) => `${name} ${number}`), ['charge 1', 'ship 1', 'ship 2', 'ship 3']);
    assert.equal(new Set(runs.map(([, , id]) => id)).size, 2);
  });
}

test('a job whose result cannot be stored is kept', async () => {
  const trial = create('trial');
  assert.match((await trial.run('unstorable')).failed, /cannot be stored/);
  assert.deepEqual([await trial.transact(['resumeJob', 'unstorable']), await trial.result('unstorable')], [[true], 'fixed']);
});

test('a job that has failed with its child finds that resumed', async () => {
  const trial = create('trial');
  await trial.run('ship');
  assert.match((await trial.run('parent')).failed, /busy/);
  assert.deepEqual([await trial.transact(['resumeJob', 'ship'], ['resumeJob', 'parent']), await trial.result('parent')], [[true, true], 4]);
});

test('a job that gives up is not kept without a handler', async () => {
  const trial = create('trial');
  assert.deepEqual([await trial.run('give-up'), await trial.transact(['resumeJob', 'give-up'])], [{ failed: 'no carrier' }, [false]]);
});

test('a plain step of a job without marks begins without a request, and is a try like any other', async () => {
  const entity = create('guarded');
  await entity.start('unmarked', { attempts: 2, backoff: 0.001 });
  const [runs, plainId, neverId] = await entity.result('unmarked');
  const long = 'n'.repeat(10);
  assert.deepEqual(runs.map((run) => run.slice(0, 3)), [['first', 1, true], ['plain', 1, false], ['limited', 1, true], ['late', 1, true], ['changed', 1, true], [long, 1, false], [long, 2, true]]);
  assert.deepEqual([runs[1][3], runs[5][3], typeof neverId], [plainId, runs[6][3], 'string']);
  assert.deepEqual(await entity.notes(), ['first 1', 'plain 1', 'limited 1', 'late 1', 'own', 'changed 1', `${long} 2`]);
});

test('a job without marks repeats no stored step after the retries of another', async () => {
  const entity = create('guarded');
  await entity.start('reordered', { attempts: 2, backoff: 0.001 });
  assert.deepEqual(await entity.result('reordered'), ['stored', 'new 3']);
});

test('steps reach their concurrency and that of their keys, and no more', async () => {
  assert.deepEqual(await create('queue').run('bounded'), [3, 2]);
});

test('each of more steps than an entity can queue runs once', async () => {
  assert.deepEqual(await create('queue').run('many'), [70, 70]);
});

test('a limited step uses no permit, and the timeout of a race ends its time in the queue', async () => {
  const queue = create('queue');
  await queue.start('late', { attempts: 1 });
  await cluster.skipWait('queue', queue.key, 'late', 'second');
  assert.equal(await queue.result('late'), true);
});

test('a retry counts, and skipped time refills a rate', async () => {
  const queue = create('queue');
  await queue.start('retried', { attempts: 1 });
  // Only a retry that has queued has time to skip.
  await queue.notes(1);
  await cluster.skipWait('queue', queue.key, 'retried', 'flaky');
  assert.equal(await queue.result('retried'), 2);
});

test('a limited step inside another ends the attempt without using one up', async () => {
  assert.deepEqual(await create('queue').run('nested'), ['attempt', 'attempt', 'attempt']);
  await until(() => cluster.logs().includes('put the limit on the outer step'));
});

for (const job of ['error', 'timeout', 'race', 'fail']) {
  test(`a step without a result frees its place while its attempt continues: ${job}`, async () => {
    const queue = create('queue');
    await queue.transact(['startJob', 'next'], ['startJob', job, { attempts: 1 }]);
    assert.equal(await queue.result('next'), 'has run');
    if (job === 'fail') assert.deepEqual(await queue.notes(1), ['undone']);
  });
}

test('an invalid limit fails at once', () => {
  const invalid = [{ concurrency: 0 }, { concurrency: 1.5 }, { concurrency: '1' }, { perKey: 10_001 }, { per_key: 1 }, { rate: 5 }, { rate: [0, 1] }, { rate: [1, NaN] }, { rate: [1, 0.001] }, { rate: [1, 32 * 86_400] }];
  for (const options of invalid) assert.throws(() => new Limit('mail', options), TypeError, JSON.stringify(options));
  for (const name of ['', 'a b', 'mail\n', 'x'.repeat(65), undefined]) assert.throws(() => new Limit(name), /name of a limit/);
  for (const key of ['é'.repeat(65), undefined]) assert.throws(() => new Limit('mail').key(key), /key of a limit/);
});

async function leaveUnread(kind) {
  const entity = create(kind);
  await entity.transact(['startJob', 'deaf'], ['sendEvent', 'deaf', 'item', 1], ['signalJob', 'deaf', 'other', 2], ['signalJob', 'deaf', 'go', true]);
  await entity.result('deaf');
  return entity;
}

test('a refused signal fails its transaction, unless something has awaited the result', async () => {
  const seat = create('seat');
  const pay = (how) => client.post('/pay', [seat.key, how]);
  for (const how of ['end', 'commit', 'event']) await assert.rejects(pay(how), { status: 409, message: /has not accepted the (signal|event)/ });
  for (const how of ['end', 'step']) assert.match((await seat.run(`pay:${how}`)).failed, /has not accepted/);
  assert.deepEqual([await pay('rollback'), await seat.notes(), await pay('later'), await seat.notes()], [null, [], false, ['paid']]);
  await seat.start('book');
  assert.deepEqual([await pay('end'), await seat.result('book')], [null, null]);
});

test('unread signals are handed back', async () => {
  const entity = await leaveUnread('guarded');
  assert.deepEqual((await entity.notes(2)).sort(), ['deaf item 1', 'deaf other 2']);
  assert.deepEqual(await entity.transact(['takeUnreadSignals', 'deaf']), [[]]);
});

test('an unread signal of a strict kind fails the test', async () => {
  const trial = await leaveUnread('trial');
  Object.assign(process.env, { FUNK_URL: cluster.url, FUNK_CONSOLE: cluster.console });
  await assert.rejects(Cluster.attach().stop(), /left signals unread[^]*"deaf"/);
  // Otherwise the end of this file fails too.
  await trial.transact(['takeUnreadSignals', 'deaf']);
});

test('a wrong version fails at once', () => assert.throws(() => new Kind('wrong').job('job', () => {}, { version: 0 }), /version of the job/));

// Each of these runs up to its `yield` before the restart, and continues after it.
const acrossRestart = {
  async *'each payment ends as one sale or one refund'() {
    const [prompt, late] = [create('sale'), create('sale')];
    const pay = async (id) => Promise.all([prompt, late].map(({ key }) => client.post('/webhook', [key, id])));
    for (const sale of [prompt, late]) await sale.start('checkout');
    await cluster.skipWait('sale', late.key, 'checkout', 'outcome');
    await late.notes(1);
    await pay('first');
    yield;
    await pay('first');
    await cluster.skipWait('sale', late.key, 'checkout', 'release');
    assert.deepEqual([await prompt.notes(1), await late.notes(2)], [['sold first'], ['timed out', 'refunded first']]);
    await prompt.result('checkout');
    for (const id of ['first', 'second']) await pay(id);
    assert.deepEqual([await prompt.notes(), await late.notes()], [['sold first', 'refunded second'], ['timed out', 'refunded first', 'refunded second']]);
  },
  async *'a request gets the result of the job that it has started once'() {
    const chat = create('chat');
    const answer = client.post(`/ask?chat=${chat.key}`);
    await chat.notes(1);
    yield;
    await chat.signal('answer', 'model', 'hello');
    assert.deepEqual([await answer, await chat.notes()], ['hello', ['asked']]);
  },
  async *'a job that was stopped inside a step passes its guard again'() {
    const account = create('account');
    await account.transact(['set', { status: 'new' }], ['startJob', 'interrupted']);
    await account.notes(1);
    yield;
    assert.deepEqual([await account.result('interrupted'), await account.notes()], [null, ['charging', 'ship']]);
  },
  async *'a job whose step was renamed stops, and does not repeat it'() {
    const seller = create('seller');
    await seller.start('renamed');
    await seller.notes(1);
    yield;
    await seller.signal('renamed', 'go', true);
    await until(() => cluster.logs().includes('has not reached its stored'));
    assert.deepEqual(await seller.notes(), ['charged']);
    await seller.transact(['cancelJob', 'renamed'], ['takeUnreadSignals', 'renamed']);
  },
  async *'a job knows the version under which it began, and its older results are migrated'() {
    const [older, newer] = [create('chat'), create('chat')];
    await older.start('quote');
    await older.notes(1);
    writeFileSync(process.env.VERSION_FILE, '2');
    yield;
    await newer.start('quote');
    await newer.notes(1);
    for (const chat of [older, newer]) await chat.signal('quote', 'accept', true);
    assert.deepEqual([await older.result('quote'), await newer.result('quote')], [[1, 300, 300], [2, 300, 300]]);
  },
};

test('through a restart', async (t) => {
  const running = Object.entries(acrossRestart).map(([name, begin]) => [name, begin()]);
  await Promise.all(running.map(([, halves]) => halves.next()));
  await cluster.restart();
  for (const [name, halves] of running) await t.test(name, () => halves.next());
});

const onKind = (...call) => client.post('/kinds', call);

test('each caller gets the result of its own run, and a retry gets the same run', async () => {
  const page = create('page');
  const run = (text, options = {}) => onKind('page', 'run', page.key, 'count', { text, seconds: 0.2 }, options);
  assert.deepEqual(await Promise.all([run('a'), run('a b', { idempotencyKey: 'k' }), run('a b', { idempotencyKey: 'k' })]), [1, 2, 2]);
  assert.match(await run('c', { idempotencyKey: 'k' }), /another argument/);
  assert.deepEqual((await page.notes()).sort(), ['a', 'a b']);
  assert.equal(await onKind('page', 'run', page.key, 'erase'), null);
});

test('a run without a result rejects', async () => {
  const page = create('page');
  assert.equal(await onKind('page', 'run', page.key, 'count', { text: '' }), 'JobFailed: the page is empty');
  const id = await onKind('page', 'start', page.key, 'count', { text: 'a', seconds: 86_400 });
  assert.match(await onKind('page', 'runResult', page.key, id, { timeout: 0.1 }), /^TimeoutError/);
  assert.match(await onKind('page', 'runResult', 'other', id), /^JobFailed: there is no such run/);
  await page.transact(['cancelJob', id]);
  assert.equal(await onKind('page', 'runResult', page.key, id), 'JobFailed: it was cancelled');
});

test('what any job returns is its result if that can be stored', async () => {
  const page = create('page');
  assert.deepEqual([await page.run('plain:text'), await page.run('plain:odd')], ['text', null]);
});

test('each of more children than an entity runs at once runs once', async () => {
  const [page, texts] = [create('page'), Array.from({ length: 50 }, (_, number) => `page ${number}`).sort()];
  assert.equal(await onKind('book', 'run', page.key, 'total', texts.map((text) => ({ text }))), 100);
  assert.deepEqual((await page.notes()).sort(), texts);
});

test('a child that fails ends its parent, unless the parent handles that', async () => {
  const [page, endless] = [create('page'), { text: 'a', seconds: 86_400 }];
  assert.equal(await onKind('book', 'run', page.key, 'total', [endless, { text: '', seconds: 0.2 }]), 'JobFailed: the child "page-1" has failed: the page is empty');
  await until(async () => (await page.notes()).includes('undo a: its parent has failed'));
  assert.equal(await onKind('book', 'run', page.key, 'careful', endless), 'the child "page" has failed: it has timed out after 500ms');
});

test('the child that loses a race compensates', async () => {
  const page = create('page');
  assert.deepEqual(await onKind('book', 'run', page.key, 'racing'), { name: 'quick', value: 1 });
  assert.ok((await page.notes(3)).includes('undo slow: it has lost its race'));
});

test('a run and its child have the trace context of the caller', async () => {
  const traceparent = `00-${'1'.repeat(32)}-${'2'.repeat(16)}-01`;
  assert.equal(await onKind('book', 'run', create('book').key, 'trace', null, { traceparent }), traceparent);
});
