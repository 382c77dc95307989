// The part of jobs.mjs whose steps have limits. Each entity has a limit of its own, which is named by its key.
import { EventEmitter, once } from 'node:events';
import { setTimeout } from 'node:timers/promises';
import { Kind, Limit } from 'funk-cluster';

const DAY = 86_400;

export const queues = new Kind('queue', { strictJobs: true });

/** What has run, whether it was committed or not, by key. */
const runs = {};
const runsOf = ({ key }) => (runs[key] ??= []);
const single = ({ key }) => new Limit(key, { concurrency: 1 });
const note = (job, text) => job.log('notes').append(text);
const nothing = () => {};

/** Records how many actions run at once. No action ends before three have, so the peak is at least that. */
class Gauge extends EventEmitter {
  #running = [];
  peak = 0;
  peakPerKey = 0;

  async run(key) {
    this.peak = Math.max(this.peak, this.#running.push(key));
    this.peakPerKey = Math.max(this.peakPerKey, this.#running.filter((other) => other === key).length);
    if (this.peak < 3) await once(this, 'full');
    this.emit('full');
    // A step that ignored its limit would begin meanwhile.
    await setTimeout(50);
    this.#running.splice(this.#running.indexOf(key), 1);
  }
}

const gauges = {};

queues.job('bounded', async (job) => {
  const [limit, gauge] = [new Limit(job.key, { concurrency: 3, perKey: 2 }), (gauges[job.key] ??= new Gauge())];
  // Without `perKey`, the first three steps would run at once.
  const keys = [...Array(4).fill('a&é'), ...Array(4).fill(Uint8Array.of(255))];
  await Promise.all(keys.map((key, number) => job.step(`step-${number}`, () => gauge.run(key), { limit: limit.key(key) })));
  job.setResult([gauge.peak, gauge.peakPerKey]);
});

// It has more steps than an entity can queue.
queues.job('many', async (job) => {
  const limit = new Limit(job.key, { concurrency: 20 });
  await Promise.all(Array.from({ length: 70 }, (_, number) => job.step(`step-${number}`, (id) => runsOf(job).push(id), { limit })));
  job.setResult([runsOf(job).length, new Set(runsOf(job)).size]);
});

// The plain step yields a permit, with which the second step would not queue.
queues.job('late', async (job) => {
  const limit = new Limit(job.key, { rate: [1, DAY] });
  await job.step('first', nothing, { limit });
  await job.step('plain', nothing);
  await job.step('second', nothing, { limit });
  job.setResult((await job.race('race', { steps: { third: { action: nothing, limit } }, timeout: { after: 0.3 } })) === undefined);
}, { markSteps: false });

queues.job('retried', async (job) => {
  async function flaky() {
    if (job.tryNumber > 1) return job.tryNumber;
    note(job, 'failing');
    await job.commit();
    throw new Error('busy');
  }
  job.setResult(await job.step('flaky', flaky, { limit: new Limit(job.key, { rate: [1, DAY] }), retry: () => 0 }));
});

queues.job('nested', async (job) => {
  // The job has one attempt, and stops making its mistake in the third.
  const inner = () => job.step('inner', (id) => runsOf(job).push(id), { limit: single(job) }).catch(nothing);
  await job.step('outer', runsOf(job).push('attempt') < 3 ? inner : nothing);
  job.setResult(runsOf(job));
});

function latch() {
  let open;
  const opened = new Promise((resolve) => (open = resolve));
  return { open, opened };
}

const latches = {};
/** Whether a job has the place of the limit, and whether the job `next` has had it since. */
const latchesOf = ({ key }) => (latches[key] ??= { isHeld: latch(), hasRun: latch() });

queues.job('next', async (job) => {
  const { isHeld, hasRun } = latchesOf(job);
  await isHeld.opened;
  await job.step('next', () => hasRun.open(), { limit: single(job) });
  job.setResult('has run');
});

// In each of these a limited step ends without a result. The attempt then makes no request until the job `next` has had the place.
const leavers = {
  error: (job, hold) => job.step('leave', () => Promise.race([hold(), Promise.reject(new Error('busy'))]), { limit: single(job) }),
  timeout: (job, hold) => job.step('leave', hold, { limit: single(job), timeout: 0.05 }),
  race: (job, hold) => job.race('race', { steps: { winner: () => latchesOf(job).isHeld.opened, loser: { action: hold, limit: single(job) } } }),
};

for (const [name, leave] of Object.entries(leavers)) {
  queues.job(name, async (job) => {
    const { isHeld, hasRun } = latchesOf(job);
    function hold() {
      isHeld.open();
      return hasRun.opened;
    }
    await leave(job, hold).catch(nothing);
    await hasRun.opened;
  });
}

// The attempt fails while one step is queued. It then waits for a step that runs until the job `next` has had the place.
queues.job('fail', async (job) => {
  const [{ isHeld, hasRun }, hasBegun, isQueued] = [latchesOf(job), latch(), latch()];
  async function hold() {
    hasBegun.open();
    await isQueued.opened;
    isHeld.open();
  }
  void job.step('long', () => hasRun.opened);
  void job.step('hold', hold, { limit: single(job) });
  await hasBegun.opened;
  void job.step('queued', nothing, { limit: single(job) });
  await job.step('after', nothing);
  isQueued.open();
  throw new Error('broken');
});

queues.onJobFailed((job) => job.step('undo', () => note(job, 'undone'), { limit: single(job) }));
