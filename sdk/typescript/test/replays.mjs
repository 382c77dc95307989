// The part of jobs.mjs whose jobs would take another path in a replay, if that got other reads, errors or orders than the first attempt.
import { EventEmitter, once } from 'node:events';
import { GiveUp, Kind } from 'funk-cluster';

export const accounts = new Kind('account');

const MOMENT = { after: 0.05 };
const note = (job, text) => job.log('notes').append(text);
/** A step that notes its name, or this text. */
const act = (job, name, text = name) => job.step(name, () => note(job, text));
const change = async (job, fields) => job.set({ ...(await job.get()), ...fields });
const increment = async (job) => change(job, { n: (await job.get()).n + 1 });

/** A step that fails in its first try. */
function flaky(job, name) {
  return job.step(name, () => {
    if (job.tryNumber === 1) throw new Error(`${name} has failed`);
    note(job, name);
  });
}

/** For each job: its code, the value that it finds, the value that it leaves, and its notes. */
export const READERS = {
  branch: {
    async run(job) {
      if ((await job.get()).status !== 'new') return act(job, 'complain');
      await change(job, { status: 'paying' });
      await act(job, 'charge');
      await job.sleep('pause', MOMENT);
      await act(job, 'ship');
    },
    before: { status: 'new' },
    after: { status: 'paying' },
    notes: ['charge', 'ship'],
  },
  guard: {
    async run(job) {
      if ((await job.get()).status !== 'new') return;
      await change(job, { status: 'paying' });
      await flaky(job, 'charge');
      await act(job, 'ship');
    },
    before: { status: 'new' },
    after: { status: 'paying' },
    notes: ['charge', 'ship'],
  },
  twice: {
    async run(job) {
      const account = await job.get();
      job.set({ n: ++account.n });
      await job.sleep('pause', MOMENT);
      job.set({ n: ++account.n });
    },
    before: { n: 0 },
    after: { n: 2 },
    notes: [],
  },
  'twice-after-a-step': {
    async run(job) {
      const account = await job.get();
      await act(job, 'check');
      job.set({ n: ++account.n });
      await job.sleep('pause', MOMENT);
      job.set({ n: ++account.n });
    },
    before: { n: 0 },
    after: { n: 2 },
    notes: ['check'],
  },
  payout: {
    async run(job) {
      const { n } = await job.get();
      job.set({ n: 0 });
      await job.sleep('notice', MOMENT);
      await act(job, 'pay', `pay ${n}`);
    },
    before: { n: 50 },
    after: { n: 0 },
    notes: ['pay 50'],
  },
  invoice: {
    async run(job) {
      const { n } = await job.update(({ n }) => ({ n: n + 1 }));
      await act(job, 'make', `make ${n}`);
      await job.sleep('pause', MOMENT);
      await act(job, 'mail', `mail ${n}`);
    },
    before: { n: 0 },
    after: { n: 1 },
    notes: ['make 1', 'mail 1'],
  },
  months: {
    async run(job) {
      for (let n; (n = (await job.get()).n) < 3; ) {
        await act(job, `bill-${n}`);
        await increment(job);
        note(job, `billed ${n}`);
        await job.sleep(`month-${n}`, MOMENT);
      }
      note(job, 'end');
    },
    before: { n: 0 },
    after: { n: 3 },
    notes: ['bill-0', 'billed 0', 'bill-1', 'billed 1', 'bill-2', 'billed 2', 'end'],
  },
  items: {
    async run(job) {
      for (const item of (await job.get()).items) {
        await act(job, `ship-${item}`);
        await job.update(({ items }) => ({ items: items.filter((other) => other !== item) }));
        await job.sleep(`after-${item}`, MOMENT);
      }
    },
    before: { items: ['figs', 'tea', 'rice'] },
    after: { items: [] },
    notes: ['ship-figs', 'ship-tea', 'ship-rice'],
  },
  rows: {
    async run(job) {
      const rows = job.map('rows');
      await job.updateOnce('fill', () => ['figs', 'tea'].forEach((item) => rows.put(item, item.length)));
      for await (const [item, count] of rows.range()) {
        rows.delete(item);
        await job.sleep(`before-${item}`, MOMENT);
        await act(job, `ship-${item}`, `${count} ${item}, ${await rows.length()} left`);
      }
    },
    before: {},
    after: {},
    notes: ['4 figs, 1 left', '3 tea, 0 left'],
  },
  // The second read follows no request of the job's own code, and a replay has no commit before it.
  beside: {
    async run(job) {
      const events = new EventEmitter();
      const hasRead = once(events, 'read');
      const raised = job.step('raise', () => hasRead.then(() => increment(job)));
      const first = await job.get();
      events.emit('read');
      await raised;
      const second = await job.get();
      await job.sleep('pause', MOMENT);
      await act(job, 'report', `${first.n} ${second.n}`);
    },
    before: { n: 0 },
    after: { n: 1 },
    notes: ['0 1'],
  },
  // A second signal of one name is refused, so only the first attempt's reply is `true`.
  reply: {
    async run(job) {
      const isAccepted = await job.signalJob('reply', 'go', true);
      await job.waitFor('go');
      await job.sleep('pause', MOMENT);
      await act(job, 'report', `accepted: ${isAccepted}`);
    },
    before: {},
    after: {},
    notes: ['accepted: true'],
  },
  // It has no steps, so each attempt continues from the value.
  progress: {
    async run(job) {
      for (let n; (n = (await job.get()).n) < 3; ) {
        await increment(job);
        note(job, `part ${n}`);
        await job.commit();
        if (n === 1) throw new Error('interrupted');
      }
    },
    before: { n: 0 },
    after: { n: 3 },
    notes: ['part 0', 'part 1', 'part 2'],
  },
};
for (const [name, { run }] of Object.entries(READERS)) accounts.job(name, run);

accounts.job('poll', async (job) => {
  for (let round = 0; !(await job.get()).isReady; round++) {
    if (round === 2) note(job, 'polling');
    await job.sleep(`poll-${round}`, MOMENT);
  }
  await act(job, 'go');
});

// The first process stops inside the charge.
accounts.job('interrupted', async (job) => {
  if ((await job.get()).status !== 'new') return;
  await change(job, { status: 'paying' });
  await job.step('charge', async () => {
    if ((await job.log('notes').indexes()).next > 0) return;
    note(job, 'charging');
    await job.commit();
    await once(job.signal, 'abort');
    job.signal.throwIfAborted();
  });
  await act(job, 'ship');
});

accounts.job('refund', async (job) => {
  try {
    await flaky(job, 'ship');
  } catch (error) {
    await act(job, 'refund');
    throw error;
  }
});

accounts.job('background', async (job) => {
  const notified = flaky(job, 'notify');
  await act(job, 'pack');
  await act(job, 'label');
  await notified;
});

/** The keys whose jobs have had an attempt. Later ones behave like a release without the first step. */
const begun = new Set();
accounts.job('shortened', async (job) => {
  if (!begun.has(job.key)) await act(job, 'removed');
  begun.add(job.key);
  await act(job, 'kept');
  await job.sleep('pause', MOMENT);
  await act(job, 'end');
});

/** Two steps, of which `y` ends first although `x` is called first. `x` ends only once the job has got the outcome of `y`. */
function quotes(job, end) {
  const events = new EventEmitter();
  const hasY = once(events, 'y');
  const steps = [job.step('x', () => hasY.then(() => end('x'))), job.step('y', () => end('y'))];
  steps[1].finally(() => events.emit('y')).catch(() => {});
  return steps;
}

const refuse = (name) => Promise.reject(new Error(name));
const nameOf = ({ message }) => message;

/** Each returns the name of the step that it has seen first. */
export const ORDERS = {
  race: (job) => Promise.race(quotes(job, String)),
  any: (job) => Promise.any(quotes(job, String)),
  errors: (job) => Promise.all(quotes(job, refuse)).catch(nameOf),
  'error-first': (job) => Promise.race(quotes(job, (name) => (name === 'y' ? refuse(name) : name))).catch(nameOf),
  'result-first': (job) => Promise.race(quotes(job, (name) => (name === 'x' ? refuse(name) : name))).catch(nameOf),
  // The result of `y` passes more promises on its way to the job.
  deep: (job) => Promise.race(quotes(job, String).map((step, index) => [...Array(50 * index)].reduce((promise) => promise.then(String), step))),
  async callbacks(job) {
    const seen = [];
    await Promise.all(quotes(job, String).map(async (step) => seen.push(await step)));
    return seen[0];
  },
};
for (const [name, first] of Object.entries(ORDERS)) {
  accounts.job(`order-${name}`, async (job) => {
    const winner = await first(job);
    await act(job, 'book', `book ${winner}`);
    await job.sleep('pause', MOMENT);
    await act(job, 'confirm', `confirm ${winner}`);
  });
}

accounts.job('give-up', async (job) => {
  await act(job, 'charge');
  note(job, 'refund');
  throw new GiveUp('late');
});
