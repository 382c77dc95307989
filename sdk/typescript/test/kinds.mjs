// The program of kinds.test.mjs. /KIND/KEY/ACTION runs an action with the request's JSON, and responds with its result.
import { subscribe } from 'node:diagnostics_channel';
import { once } from 'node:events';
import { setTimeout } from 'node:timers/promises';
import express from 'express';
import { attach, FunkError, Kind, message, nodeHandler, structured } from 'funk-cluster';
import { orders, processes, routes } from './orders.mjs';
import { payers, paymentRoutes, wallets } from './payments.mjs';

const [users, carts, stock, unattached] = ['user', 'cart', 'stock', 'unattached'].map((name) => new Kind(name));
const notes = new Kind('note', { codec: structured });
const [oldAccounts, accounts] = [new Kind('account'), new Kind('account', { version: 2, migrate: (version, { balance }) => ({ cents: balance }) })];
const types = Object.fromEntries(['Reserve', 'Reserved', 'SoldOut', 'Add', 'Reject', 'Relay', 'Trace', 'Unknown'].map((name) => [name, message(name)]));
const { Reserve, Reserved, SoldOut, Add, Reject, Relay, Trace } = types;

/** What has happened outside the state. */
const events = [];
const record = (entity, event) => entity.log('events').append(event);

const lists = new Kind('list', { codec: structured, version: 2, migrate: (version, old) => old });
/** By position, because a page may arrive again. */
const changes = new Map();
lists.onChanges('copy', (page) => {
  if (!events.includes('a page failed')) throw new Error(`deliberate, as event ${events.push('a page failed')}`);
  for (const change of page.changes) changes.set(change.position, [change.key, change.type, change.item ?? change.index, change.type === 'value' ? [...change.value] : change.read()]);
}, { state: false });
lists.onChanges('resets', (page) => page.isReset && events.push('the copy was reset'));

stock.on(Reserve, async (item, cart) => item.send(carts, cart, (await item.update((taken = 0) => taken + 1)) === 1 ? Reserved() : SoldOut()));
stock.on(Add, (item, amount) => item.update((count = 0) => count + amount));
stock.on(Trace, (item) => item.traceparent);
stock.on(Reject, (item) => {
  item.set(-1);
  throw new FunkError(409, 'rejected');
});
stock.on(Relay, (item, [key, ...rest]) => (key ? stock.call(key, Relay(rest)) : item.key));
carts.on(Reserved, (cart) => record(cart, 'reserved')).on(SoldOut, (cart) => record(cart, 'sold out'));
carts.timer('remind', (cart, suffix) => {
  record(cart, [suffix, cart.traceparent?.split('-')[1] ?? null]);
  cart.afterCommit(() => events.push(`${cart.key} reminded`));
});
carts.job('ship', async (cart) => {
  const attempt = await cart.update((attempts = 0) => attempts + 1);
  record(cart, `attempt ${attempt}`);
  await cart.commit();
  if (attempt > 1) return record(cart, 'shipped');
  await once(cart.signal, 'abort');
  events.push(`${cart.key}: ${cart.signal.reason.message}`);
});
unattached.timer('remind', () => {});

async function collect(iterator, count) {
  const found = [];
  for await (const { value } of iterator) if (found.push(value) === count) return found;
}

let submits = 0;
subscribe('http.client.request.start', ({ request }) => (submits += request.path.includes('/submit')));

subscribe('http.client.request.start', ({ request }) => {
  const [, key] = /\/wait\?key=(empty-\w+).*&timeout=[1-9]/.exec(request.path) ?? [];
  if (key) events.push(`${key} waits`);
});

/** Readers of logs that a test advances one entry at a time, by their keys. */
const readers = {};
const outcome = (promise) => promise.catch((error) => [error.constructor.name, error.status]);

const actions = {
  keepLast: (entity, count) => entity.log('events').keepLast(count),
  get: (entity) => entity.get(),
  set: (entity, value) => entity.set(value),
  delete: (entity) => entity.delete(),
  record,
  follow: (entity) => entity.follow('events'),
  send: (entity, [key, type]) => entity.send(stock, key, types[type](entity.key)),
  call: (entity, [key, type, data]) => entity.call(stock, key, types[type](data)),
  setTimer: (entity, [name, after]) => entity.setTimer(name, { after }),
  startJob: (entity, name) => entity.startJob(name),
  cancelJob: (entity, name) => entity.cancelJob(name),
  visit: async (note) => [...(await note.update((visits = new Map()) => visits.set(visits.size, new Date(visits.size)))).values()].map(Number),
  async announce(entity, how) {
    entity.set(how);
    entity.afterCommit(() => Promise.reject(new Error('a callback fails')));
    entity.afterCommit(async () => events.push(`${entity.key} saw ${await carts.transaction(entity.key, (again) => again.snapshot.get())}`));
    if (how === 'fail') throw new Error('deliberate');
    if (how !== 'respond') await entity[how]();
  },
  async wait(entity, options) {
    if (options.isLocked) await entity.get();
    const waiting = entity.log('events').wait({ ...options, onGap: options.skipsGaps && (() => events.push(`${entity.key} has a gap`)) });
    return options.isLocked ? waiting : outcome(waiting);
  },
};

const app = express().use(paymentRoutes, routes, express.json({ strict: false }));
// Timers, messages and jobs must pass none of this.
app.use((request, response, next) => (request.get('via') ? next() : response.redirect('https://test/')));
const run = async (entity, request, response) => response.json((await actions[request.params.action](entity, request.body)) ?? null);
app.post('/cart/:key/token', (request, response) => response.json(request.headers['funk-token']));
for (const kind of [users, carts, stock, notes, accounts, unattached]) app.all(`/${kind.name}/:key/:action`, kind.nodeHandler('key', run));
app.post('/account/:key/old/:action', oldAccounts.nodeHandler('key', run));
app.post('/account/:key/untyped/:action', nodeHandler(run));
app.post('/cart/:key/as-user/:action', users.nodeHandler('key', run));
app.post('/cart/:key/other/:other/:action', carts.nodeHandler('other', run));
app.post('/cart/:key/misspelt/:action', carts.nodeHandler('id', run));
app.post('/unrouted/:key/:action', carts.nodeHandler((request) => request.params.key, run));

const keyless = {
  events: () => events,
  async oldBalances(prefix) {
    const { entries } = await oldAccounts.keys.find({ prefix, values: true });
    return (await Promise.allSettled(entries.map(async (entry) => entry.value.balance))).map(({ value, reason }) => value ?? reason.status);
  },
  add: ({ key, idempotencyKey }) => stock.call(key, Add(1), { idempotencyKey }),
  trace: (traceparent) => stock.call('traced', Trace(), { traceparent }),
  tail: ({ key, count }) => collect(carts.tail(key, 'events'), count),
  openReader: ({ key, skipsGaps }) => void (readers[key] = carts.tail(key, 'events', { onGap: skipsGaps && (() => events.push(`${key} has a gap`)) })),
  async authoriseReader(key) {
    readers[key] = await carts.transaction(key, async (cart) => {
      await cart.update((owner = 'ann') => owner);
      return cart.log('events').tail();
    });
  },
  async watchEmpty({ key, answer }) {
    readers[key] = await carts.transaction(key, (cart) => cart.get().then(() => cart.log('events').tail({ recheck: answer === undefined ? undefined : () => answer })));
  },
  /** A minute passes after each entry. */
  async readSlowly({ key, answers }) {
    const [read, now] = [[], performance.now.bind(performance)];
    performance.now = () => now() + read.length * 60_000;
    try {
      for await (const { value } of carts.tail(key, 'events', { recheck: answers && (async () => answers.shift()) })) read.push(value);
    } catch (error) {
      return [...read, error.name];
    } finally {
      delete performance.now;
    }
  },
  advance: (key) => outcome(readers[key].next().then(({ value }) => value.value)),
  /** One is too large to commit, and one has an old epoch. */
  async count({ key, pipelined }) {
    const announced = [];
    const increment = (_, number) =>
      carts.transaction(key, async (cart) => {
        const count = await cart.update((count = 0) => count + 1);
        if (number === 2) record(cart, 'x'.repeat(600_000));
        cart.afterCommit(() => announced.push(count));
        return count;
      }, { pipelined, epoch: number === 5 ? '0' : undefined }).catch(({ status }) => status);
    return [await Promise.all(Array.from({ length: 8 }, increment)), announced];
  },
  /** Most only write. The others must keep their places among them. */
  async backlog(key) {
    const announced = [];
    const before = submits;
    const others = {
      20: (cart) => cart.map('rows').put('x'.repeat(5000), 1),
      40: async (cart) => (await cart.log('events').indexes()).next,
      60: () => Promise.reject(new FunkError(409, 'deliberate')),
      80: () => setTimeout(1),
    };
    const append = (_, number) =>
      carts.transaction(key, (cart) => {
        record(cart, number);
        cart.afterCommit(() => announced.push(number));
        return others[number]?.(cart);
      }, { epoch: number === 100 ? '0' : undefined }).catch(({ status }) => status);
    const results = await Promise.all(Array.from({ length: 150 }, append));
    const stored = await carts.transaction(key, (cart) => cart.log('events').last(1000));
    return { results: { ...results }, announced, stored: stored.map(({ value }) => value), submits: submits - before };
  },
  changes: () => [...changes.values()],
  async list(key) {
    await lists.transaction(key, (list) => [list.set(new Set(['figs'])), list.map('prices').put('figs', 3), record(list, 'made')]);
    await lists.transaction(key, (list) => list.delete());
  },
  terminate: () => process.kill(process.pid, 'SIGTERM'),
  nested: (key) => carts.transaction(key, async (outer) => [await carts.transaction(key, (inner) => inner.update(() => 1)), await outer.get()]),
  ignored: (key) => void carts.transaction(key, (cart) => cart.set(1), { epoch: '0' }),
  /** The earlier ones take longer to reach their first operation, and one fails. */
  async burst({ key, count }) {
    const append = (number) =>
      carts.transaction(key, async (cart) => {
        await setTimeout(count - number);
        record(cart, number);
        if (number === 1) throw new Error('deliberate');
      });
    await Promise.allSettled(Array.from({ length: count }, (_, number) => append(number)));
  },
};
app.post('/keyless/:action', async (request, response) => response.json((await keyless[request.params.action](request.body)) ?? null));
app.use((error, request, response, next) => (response.headersSent ? next(error) : response.status(error.status ?? 500).send(error.message)));

// Stands for a graceful shutdown, but lets the tests continue.
process.once('SIGTERM', () => events.push('terminated'));
attach(app.listen(process.env.PORT, '127.0.0.1'), [users, carts, stock, notes, lists, accounts, orders, processes, payers, wallets]);
