// What all servers share. /carts/KEY/ACTION runs an action, or else a method of the entity, with the request's array as its arguments.
import { once } from 'node:events';
import { setTimeout } from 'node:timers/promises';
import { FunkError, Kind, message, structured, transaction } from 'funk-cluster';

export const IDLE_TIMEOUT_SECONDS = 5;

// The other frameworks list their routes.
export const carts = new Kind('cart', { key: (key) => key.toLowerCase(), routes: process.env.NEXT_RUNTIME ? ['/carts/{key}'] : [] });
const byCount = carts.index('count', (value) => (typeof value === 'number' ? [value] : []));
const Add = message('Add', { codec: structured });

carts.on(Add, async (cart, amount) => {
  const count = await cart.update((count = 0) => count + amount);
  if (count < 0) throw new FunkError(409, 'too few');
  return count;
});
carts.onRejected(Add, (cart, amount, { reason }) => cart.set(reason));
carts.timer('fill', (cart, length) => cart.set('x'.repeat(length)));
carts.job('fulfil', async (job) => {
  const count = await job.step('reserve', () => carts.call('stock', Add(1)));
  const status = await job.step('overdraw', () => carts.call('stock', Add(-2))).catch((error) => error instanceof FunkError && error.status);
  await job.sleep('rest', { after: 3600 });
  job.set([count, status, await job.waitFor('payment')]);
});
carts.job('hang', async (job) => {
  const stopped = once(job.signal, 'abort');
  await job.updateOnce('begin', () => job.set('running'));
  await stopped;
  console.error(`${job.key} has stopped`);
});
carts.job('slow', async (job) => job.set(await setTimeout(2000 * IDLE_TIMEOUT_SECONDS, 'done')));
carts.job('terminate', () => new Promise(() => process.kill(process.pid, 'SIGTERM')));
carts.onJobFailed((job, reason) => job.set(reason));

const actions = {
  callAdd: (cart, key, amount) => cart.call(carts, key, Add(amount)),
  sendAdd: (cart, key, amount) => cart.send(carts, key, Add(amount)),
  setWithoutTerms: (cart, key, value) => transaction(key, (other) => other.set(value), { kind: 'cart' }),
  find: async (cart, equal) => (await byCount.find({ equal })).entries.map(({ key }) => key),
  followPosts: (cart) => cart.follow('posts'),
  async broadcast(cart, key, length) {
    // A tail of an empty key would end when the first post creates the entity.
    await carts.transaction(key, (room) => room.set(0));
    const readers = Array.from({ length }, () => carts.tail(key, 'posts'));
    const deliver = (post) => Promise.all([...readers.map((reader) => reader.next()), carts.transaction(key, (room) => room.log('posts').append(post))]);
    await deliver('first');
    return (await deliver('second')).filter((result) => result?.value.value === 'second').length;
  },
};

export async function act(cart, action, body) {
  const input = JSON.parse(body || '[]');
  return (await (action in actions ? actions[action](cart, ...input) : cart[action](...input))) ?? null;
}
