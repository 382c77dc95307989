// The part of jobs.mjs whose jobs change their entities outside steps, and are replayed, replaced or renamed.
import { readFileSync } from 'node:fs';
import { setTimeout } from 'node:timers/promises';
import { Kind, message } from 'funk-cluster';

const MOMENT = { after: 0.05 };
const note = (entity, text) => entity.log('notes').append(text);

export const sellers = new Kind('seller');
/** A `set` of this kind needs the stored value, to choose the version that it writes. */
export const reverting = new Kind('reverting', { version: 2, migrate: (version, old) => old, revert: (value) => value });
export const seats = new Kind('seat');

const Credit = message('Credit');
sellers.on(Credit, (seller, text) => {
  note(seller, text);
  return seller.update((count = 0) => count + 1);
});

sellers.job('pay', async (job) => {
  const other = `${job.key}-other`;
  job.send(sellers, other, Credit('sent'));
  note(job, 'appended');
  await job.update((count = 0) => count + 1);
  await job.sleep('first', MOMENT);
  note(job, 'committed');
  await job.commit();
  const reply = await job.call(sellers, `${job.key}-callee`, Credit('called'));
  await job.sleep('second', MOMENT);
  await job.sleep('third', MOMENT);
  // One sender's messages arrive in order, so none follows this one.
  job.send(sellers, other, Credit('last'));
  job.setResult([await job.get(), reply]);
});

const Refuse = message('Refuse');
sellers.on(Refuse, () => setTimeout(50).then(() => Promise.reject(new Error('refused'))));
sellers.job('forget-call', (job) => void job.call(sellers, `${job.key}-callee`, Refuse()));

const Move = message('Move');

for (const kind of [sellers, reverting]) {
  kind.on(Move, (order, address) => order.set({ address }));
  kind.job('pack', async (job, how) => {
    const order = await (how === 'snapshot' ? job.snapshot : job).get();
    await job.step('pack', () => kind.call(job.key, Move('new')));
    const store = () => job.set({ ...order, status: 'packed' });
    if (how === 'step') return job.step('store', store);
    store();
    if (how === 'commit') await job.commit();
    job.setResult(null);
  });
  kind.job('reread', async (job, how) => {
    const order = await job.get();
    await job.step('pack', () => kind.call(job.key, Move('new')));
    const store = async () => {
      job.set({ ...order, status: 'packed' });
      return (await job.get()).address;
    };
    job.setResult(await (how === 'step' ? job.step('store', store) : store()));
  });
}

/** Its handler does not await its signal, except with `later`. */
const Pay = message('Pay');
seats.on(Pay, (seat, how) => {
  note(seat, 'paid');
  const isAccepted = how === 'event' ? seat.sendEvent('book', 'paid', true) : seat.signalJob('book', 'paid', true);
  if (how === 'commit') return seat.commit();
  if (how === 'rollback') return seat.rollback();
  if (how === 'later') return seat.get().then(() => isAccepted);
});
seats.job('pay', async (job, how) => {
  const pay = () => void job.signalJob('book', 'paid', true);
  await (how === 'step' ? job.step('pay', pay) : pay());
});
export const pay = async ({ body: [key, how] }, response) => response.json((await seats.call(key, Pay(how))) ?? null);

seats.job('book', async (job) => {
  await job.step('reserve', () => note(job, 'reserved'));
  await job.waitFor('paid');
});
seats.job('broken', (job) => job.step('ship', () => Promise.reject(new Error('no carrier')), { attempts: 1 }));
seats.onJobFailed(async (job, reason) => {
  if (await job.begun('reserve')) await job.step('release', () => note(job, `released: ${reason}`));
});

const release = Number(readFileSync(process.env.VERSION_FILE, 'utf8'));

// The second release renames a step, and does not raise the job's version.
sellers.job('renamed', async (job) => {
  await job.step(release === 1 ? 'charge' : 'bill', () => note(job, 'charged'));
  await job.waitFor('go');
});
