// The part of jobs.mjs whose jobs control the tries of their steps, fail for good, or leave signals unread.
import { EventEmitter, once } from 'node:events';
import { GiveUp, Kind, StepConflict, StepTimeout } from 'funk-cluster';
import { Session } from '../dist/session.js';

const DAY = 86_400;

export const trials = new Kind('trial', { strictJobs: true });
/** Only this one has handlers of failures and of unread signals. */
export const guarded = new Kind('guarded', { strictJobs: true });
export const lenient = new Kind('lenient');

/** What has run, whether it was committed or not, by key. */
const runs = {};
const runsOf = ({ key }) => (runs[key] ??= []);
const note = (entity, text) => entity.log('notes').append(text);
const add = (entity, amount) => entity.update((total = 0) => total + amount);
const fail = (error) => Promise.reject(error);
const expecting = (type) => (error) => (error instanceof type ? undefined : fail(error));

class Busy extends Error {
  constructor(details) {
    super('busy');
    this.details = details;
  }
}

/** Fails twice. */
function credit(job, name) {
  const text = `${name} ${job.tryNumber}`;
  note(job, text);
  job.afterCommit(() => runsOf(job).push(text));
  return job.tryNumber === 3 ? 3 : fail(new Busy(name));
}

trials.job('credit', async (job) => {
  const rows = job.map('rows');
  async function branch(name) {
    const number = await job.step(name, async () => {
      rows.put(name, ((await rows.get(name)) ?? 0) + 1);
      await rows.get(name);
      return credit(job, name);
    }, { backoff: 0.01 });
    await job.updateOnce(`add-${name}`, () => add(job, number));
    return number;
  }
  job.setResult([await Promise.all(['a', 'b'].map(branch)), await rows.get('a'), await rows.get('b'), await job.get(), runsOf(job).sort()]);
});

trials.job('commit', async (job) => {
  await job.step('part', async () => {
    note(job, 'rolled back');
    await job.get();
    await job.rollback();
    note(job, 'committed');
    await job.commit();
    note(job, 'discarded');
    throw new Busy();
  }).catch(expecting(Busy));
});

trials.job('conflict', async (job) => {
  const events = new EventEmitter();
  async function slow() {
    await add(job, 1);
    job.afterCommit(() => runsOf(job).push('committed'));
    if (events.emit('read')) await once(events, 'changed');
  }
  function retry(error, number) {
    runsOf(job).push([error instanceof StepConflict, number]);
    return 0;
  }
  const quick = once(events, 'read').then(() => job.updateOnce('quick', () => add(job, 10)));
  await Promise.all([job.step('slow', slow, { retry }), quick.then(() => events.emit('changed'))]);
  job.setResult([await job.get(), ...runsOf(job)]);
});

// Its steps lock the entity, and try to use it after their signals have aborted.
trials.job('hang', async (job) => {
  let late;
  async function hang(signal) {
    note(job, 'begun');
    await job.get().catch(() => {});
    if (!signal.aborted) await once(signal, 'abort');
    note(job, 'late');
    return job.get().catch(({ status }) => status);
  }
  function ignoreSignal(id, signal) {
    late = hang(signal);
    return new Promise(() => {});
  }
  await job.step('timeout', ignoreSignal, { timeout: 0.05 }).catch(expecting(StepTimeout));
  const winner = await job.race('race', { steps: { loser: (id, signal) => hang(signal) }, timeout: { after: 0.3 } });
  job.setResult([winner ?? 'timeout', await late]);
});

// The job's own code has the lock when the race times out. On a slow machine its read is still in flight then, and fails.
trials.job('locked', async (job) => {
  const events = new EventEmitter();
  const loser = (id, signal) => events.emit('begun') && once(signal, 'abort');
  void once(events, 'begun').then(() => job.get()).catch(() => {});
  job.setResult((await job.race('race', { steps: { loser }, timeout: { after: 0.2 } })) ?? 'timeout');
});

trials.job('race', async (job) => {
  const steps = {
    patient: { action: () => fail(new Busy()), backoff: DAY, maxBackoff: DAY },
    eager: { action: () => credit(job, 'eager'), backoff: DAY, maxBackoff: DAY, retry: () => 0.01, timeout: DAY },
  };
  job.setResult(await job.race('race', { steps }));
});

trials.job('tie', async (job) => {
  const steps = Object.fromEntries(['a', 'b', 'c'].map((name) => [name, () => note(job, name)]));
  job.setResult((await job.race('race', { steps })).name);
});

trials.job('faulty-retry', async (job) => {
  const mistakes = [(error) => error.response.status, () => NaN, () => {}, () => fail(new Error('async'))];
  const run = (retry, index) => job.step(`step-${index}`, () => fail(new Busy(job.tryNumber)), { retry, attempts: 2, backoff: 0.001 });
  job.setResult(await Promise.all(mistakes.map((retry, index) => run(retry, index).catch(({ details }) => details))));
});

trials.job('unstorable', async (job) => job.setResult(await job.step('date', () => (runsOf(job).push('run') === 1 ? new Date() : 'fixed'))));

trials.job('parent', async (job) => job.setResult((await job.waitForJob('child', trials, job.key, 'ship')).length));

// The attempt cannot end, so only the proxy can say that a retry is due or that a signal has come.
trials.job('beside', async (job) => {
  const events = new EventEmitter();
  const over = once(events, 'over');
  void job.step('long', () => over);
  await job.step('flaky', () => credit(job, 'flaky'), { backoff: 0.01 });
  job.setResult(await job.waitFor('go'));
  events.emit('over');
});

async function classify(job) {
  function retry(error, number) {
    runsOf(job).push([error.details.length, number]);
    return number < 2;
  }
  const error = await job.step('call', () => fail(new Busy('x'.repeat(10_000))), { retry, attempts: 5, backoff: 0.001 }).catch((error) => error);
  try {
    job.setResult([error instanceof Busy, ...runsOf(job), error.details.length]);
  } catch ({ message }) {
    job.setResult([error instanceof Busy, ...runsOf(job), message]);
  }
}
lenient.job('classify', classify);

trials.job('large-cause', (job) => job.step('call', () => fail(new Error('outer', { cause: Object.assign(new GiveUp('no card'), { a: 'x'.repeat(1500), b: 'x'.repeat(1500) }) }))));

lenient.job('leftover', async (job) => {
  const events = new EventEmitter();
  let left;
  const count = await job.step('start', (...parameters) => {
    left = once(events, 'stored').then(() => add(job, 1)).catch(({ status }) => status);
    return parameters.length;
  });
  events.emit('stored');
  job.setResult([count, await left]);
});

/** Only the third try of shipping succeeds. */
async function chargeAndShip(job) {
  for (const name of ['charge', 'ship']) {
    await job.step(name, (id) => {
      runsOf(job).push([name, job.tryNumber, id]);
      if (name === 'ship' && job.tryNumber < 3) throw job.jobName === 'give-up' ? new GiveUp('no carrier') : new Busy();
    }, { attempts: 2, backoff: 0.001 });
  }
  job.setResult(runsOf(job));
}
trials.job('ship', chargeAndShip).job('give-up', chargeAndShip);
guarded.job('ship', chargeAndShip).job('give-up', chargeAndShip).onJobFailed((job) => job.keepSteps());

/** The steps whose beginnings the SDK has sent to the proxy. */
const asked = new Set();
const { beginStep } = Session.prototype;
Session.prototype.beginStep = function (caller, path, body) {
  asked.add(path.split(/[/?]/)[2]);
  return beginStep.call(this, caller, path, body);
};

/** Its length takes two bytes in the digest of the id. */
const LONG_NAME = 'n'.repeat(128);
guarded.job('unmarked', async (job) => {
  function run(name, options) {
    return job.step(name, (id) => {
      runsOf(job).push([name.slice(0, 10), job.tryNumber, asked.has(name), id]);
      note(job, `${name.slice(0, 10)} ${job.tryNumber}`);
      if (name === LONG_NAME && job.tryNumber === 1) throw new Busy();
    }, options);
  }
  // A permit expires, so the job sets the clock.
  let now = performance.now();
  performance.now = () => now;
  try {
    await run('first');
    await run('plain');
    await run('limited', { timeout: DAY });
    now += 1000;
    await run('late');
    note(job, 'own');
    await run('changed');
    await run(LONG_NAME);
  } finally {
    delete performance.now;
  }
  job.setResult([runsOf(job), await job.begun('plain'), await job.begun('never')]);
}, { markSteps: false });

// The second attempt reaches a stored step after a new one that was retried. Only a job with parallel steps may do that.
guarded.job('reordered', async (job) => {
  if (runsOf(job).length > 0) await job.step('new', () => credit(job, 'new'), { backoff: 0.001 });
  await job.step('stored', () => runsOf(job).push('stored'));
  // Only a higher version may have a new step before a stored one.
  guarded.definition.jobSettings('reordered').version = 2;
  if (runsOf(job).length === 1) throw new Busy();
  job.setResult(runsOf(job));
}, { markSteps: false });

for (const kind of [trials, guarded]) kind.job('deaf', (job) => job.waitFor('go'));
guarded.onUnread((entity, { job, name, value }) => note(entity, `${job} ${name} ${value}`));
