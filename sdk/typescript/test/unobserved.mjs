// The part of jobs.mjs whose jobs do not await all their steps. Its kind has no options.
import { setTimeout } from 'node:timers/promises';
import { Kind } from 'funk-cluster';

export const parcels = new Kind('parcel');

const note = (entity, text) => entity.log('notes').append(text);
const ITEMS = ['figs', 'tea', 'rice'];

/** The first try fails for all items but figs. */
function ship(job, item) {
  return job.step(`ship-${item}`, () => {
    if (item !== 'figs' && job.tryNumber === 1) throw new Error(`no carrier for ${item}`);
    note(job, item);
  });
}

const forgetful = {
  ignored: (job) => ITEMS.forEach((item) => ship(job, item)),
  callbacks: (job) => ITEMS.forEach(async (item) => void (await ship(job, item))),
  chained: (job) => ITEMS.forEach((item) => ship(job, item).then(() => {})),
  nested: (job) => job.step('all', () => ITEMS.forEach((item) => ship(job, item))),
  async 'before-a-sleep'(job) {
    ITEMS.forEach((item) => ship(job, item));
    await job.sleep('pause', { after: 0.05 });
  },
};
export const FORGETFUL_JOBS = Object.keys(forgetful);
for (const [name, handler] of Object.entries(forgetful)) parcels.job(name, handler);

// Its last change follows a step that fails, a stored one, and one that begins after the handler has returned.
parcels.job('last-change', (job) => {
  ['tea', 'figs'].forEach((item) => ship(job, item));
  void job.step('pack', () => {}).then(() => job.step('label', () => {}));
  note(job, 'done');
});

parcels.job('late', async (job) => {
  const [direct, wrapped] = [ship(job, 'tea'), (async () => await ship(job, 'rice'))()];
  await job.sleep('pause', { after: 0.05 });
  // Node reports a rejection at the end of a turn.
  await job.step('after', () => setTimeout(10));
  job.setResult(await Promise.all([direct, wrapped].map((shipping) => shipping.catch(({ message }) => message))));
});

parcels.job('own-error', (job) => {
  void ship(job, 'figs').then(() => Promise.reject(new Error('no label')));
});

parcels.job('group', async (job) => {
  const outcomes = await Promise.allSettled([ship(job, 'tea'), ship(job, 'rice')]);
  throw new AggregateError(outcomes.map(({ reason }) => reason));
});

// The library's own timeout is an error of the action like any other.
parcels.job('aborted', async (job) => {
  const slow = () => setTimeout(60_000, undefined, { signal: AbortSignal.timeout(1) });
  const error = await job.step('slow', slow, { attempts: 2, backoff: 0.001 }).catch((error) => error);
  await job.sleep('pause', { after: 0.05 });
  job.setResult([error.name, error.cause.name]);
});
