// The part of kinds.mjs with indexes and steps. /order/KEY/FRAMEWORK/ACTION runs an action, and /orders/ACTION one without a key.
import { subscribe } from 'node:diagnostics_channel';
import { json } from 'node:stream/consumers';
import { setTimeout } from 'node:timers/promises';
import { getRequestListener } from '@hono/node-server';
import express from 'express';
import Fastify from 'fastify';
import { GiveUp, Kind, bytes, checkCron, message, nodeHandler, structured } from 'funk-cluster';
import { Hono } from 'hono';

export const orders = new Kind('order');
export const processes = new Kind('process');
/** The same kind in a program from before its indexes, and in one that has changed an index. */
const [oldOrders, newOrders] = [new Kind('order'), new Kind('order')];
const indexes = {
  status: orders.index('status', ({ status }) => status && [status]),
  total: orders.index('total', ({ customer, total }) => customer && [[customer, total]]),
  tags: orders.index('tags', ({ tags }) => tags),
  label: orders.index('label'),
  keys: orders.keys,
  newer: newOrders.index('status', () => [], { version: 2 }),
};

/** For each key, what has happened outside the state. */
const events = {};
const note = (entity, event) => void (events[entity.key] ??= []).push(event);
subscribe('http.server.request.start', ({ request: { headers } }) => {
  if (headers['funk-caller'] === 'index') note({ key: decodeURIComponent(headers['funk-key']) }, 'asked for terms');
});
const finish = (job, result) => job.set({ result });

processes.job('fulfil', async (job, timeout) => {
  const hold = await job.step('reserve', (id) => {
    note(job, id);
    if (job.attempt === 1) throw new Error('deliberate');
    return new Date(7);
  }, structured);
  await job.updateOnce('count', (entity) => entity.log('counted').append(1));
  await job.step('nothing', () => note(job, 'nothing'));
  const paid = await job.waitFor('payment', timeout ? { after: Number(timeout) } : undefined);
  await job.sleep('rest', { after: 0.05 });
  finish(job, [hold.getTime(), paid ?? 'timeout', await job.log('counted').indexes(), job.attempt]);
});

processes.job('replayed', async (job) => {
  const sendEvents = () => Promise.all([1, 2].map((item) => job.sendEvent('replayed', 'item', item))).then(() => 'é');
  let hasWaited = false;
  setImmediate(() => (hasWaited = true));
  // It fills a page by itself.
  const large = await job.step('large', () => new Uint8Array(300_000).fill(255), bytes);
  const outcomes = [large.at(-1), await job.updateOnce('small', sendEvents), await job.waitFor('late', { after: 0 }), await job.nextEvent('item')];
  note(job, [hasWaited, ...outcomes]);
  job.log('attempts').append(job.attempt);
  await job.step('reserve', () => 7);
  if (job.attempt === 1) throw new Error('deliberate');
  await job.rollback();
  note(job, [(await job.log('attempts').indexes()).next, await job.nextEvent('item')]);
  await job.step('small', () => {});
});

/** Each tries to get past a wait without its signal. */
const evasions = {
  async catch(job, wait) {
    try {
      return await wait();
    } catch {
      note(job, 'wrong');
    }
  },
  async commit(job, wait) {
    const waiting = wait();
    job.log('early').append(1);
    return (await Promise.all([waiting, job.commit()]))[0];
  },
  async forget(job, wait) {
    void wait().then((value) => finish(job, value));
  },
  async beside(job, wait) {
    const slow = job.step('slow', async () => {
      await setTimeout(300, undefined, { signal: job.signal });
      note(job, 'finished');
    });
    const caught = slow.catch(() => note(job, 'wrong'));
    return (await Promise.all([wait(), caught]))[0];
  },
  async callback(job, wait) {
    job.afterCommit(async () => events[job.key] ?? note(job, (await processes.keys.find({ equal: job.key })).entries[0].key));
    return wait();
  },
};
processes.job('evade', async (job, how) => {
  const result = await evasions[how](job, () => job.waitFor('go').then((value) => value ?? note(job, 'wrong')));
  if (result) finish(job, result);
});

const failures = {
  always: (job) => Promise.reject(new Error(`attempt ${job.attempt}`)),
  giveUp: (job) => job.step('charge', () => Promise.reject(new Error('outer', { cause: new GiveUp('no card é') }))),
  twice: (job) => job.step('reserve', () => 1).catch(() => {}),
  unstorable: (job) => job.step('date', () => new Date()).catch(() => {}),
  nested: (job) => job.updateOnce('outer', () => job.step('inner', () => 1).catch(() => {})),
};
async function fail(job, how) {
  await job.step('reserve', () => 'hold');
  job.log('discarded').append(1);
  await failures[how](job);
  finish(job, 'wrong');
}
processes.job('fail', fail).onJobFailed(async (job, reason) => {
  if (job.attempt === 1) throw new GiveUp('the handler cannot give up');
  finish(job, [job.jobName, await job.result('reserve'), reason]);
});
orders.job('fail', fail);

processes.job('together', async (job) => {
  const add = (name, fails) =>
    job.updateOnce(name, async () => {
      job.log('added').append(name);
      await job.get();
      if (fails) throw new Error('deliberate');
    });
  await Promise.all([job.step('a', () => 1), add('b', true).catch(() => {}), job.step('c', () => 1), add('d'), job.commit()]);
  void job.step('forgotten', async () => finish(job, (await job.log('added').last(9)).map(({ value }) => value)));
});

processes.job('leftover', async (job) => {
  await job.step('outer', () => job.sleep('nested', { after: 0.1 }));
  await Promise.race([job.step('quick', () => 1), job.sleep('leftover', { after: 0.5 })]);
  job.setResult(await job.update((count = 0) => count + 1));
});

const Flaky = message('Flaky');
function secondAttempt(entity) {
  if (entity.attempt === 1) throw new Error('deliberate');
  finish(entity, entity.attempt);
}
processes.on(Flaky, secondAttempt).timer('flaky', secondAttempt);
processes.timer('tick', async (entity) => {
  const { ticks } = await entity.update(({ ticks = 0 } = {}) => ({ ticks: ticks + 1 }));
  if (ticks < 3) return;
  entity.cancelTimer('tick');
  finish(entity, ticks);
});

processes.timer('scheduled', (entity) => finish(entity, entity.plannedTime.getTime() % 1000 === 0)).schedule('scheduled', 'scheduled', { cron: '* * * * * *' });

const find = ([index, query]) => indexes[index].find(query);
const actions = {
  get: (entity) => entity.get(),
  set: (entity, values) => values.forEach((value) => entity.set(value)),
  merge: (entity, fields) => entity.update((value) => ({ ...value, ...fields })),
  delete: (entity) => entity.delete(),
  method: (entity, [name, ...parameters]) => entity[name](...parameters),
  terms: async (entity, index) => (await entity.terms(index)).map((term) => [...term]),
  send: (entity) => entity.send(processes, entity.key, Flaky()),
  attempt: (entity) => entity.attempt,
  setAndListTerms(entity, [values, index]) {
    for (const value of values) entity.set(value);
    return entity.terms(index).then((terms) => terms.map((term) => Buffer.from(term).toString()));
  },
  setAndFind(entity, [value, ...query]) {
    entity.set(value);
    return find(query);
  },
  startAndSignal(entity, [job, value]) {
    entity.startJob(job);
    return Promise.all([value, 'again'].map((value) => entity.signalJob(job, 'payment', value)));
  },
  async signalAndFail(entity, job) {
    await entity.signalJob(job, 'payment', 'discarded');
    throw new Error('deliberate');
  },
};
const run = async (entity, action, request) => (await actions[action](entity, await json(request))) ?? null;

export const routes = express.Router();
const hono = new Hono().onError((error, c) => c.text(error.message, 500));
const fastify = Fastify();
fastify.addContentTypeParser('application/json', (request, body, done) => done());
const onExpress = async (entity, request, response) => response.json(await run(entity, request.params.action, request));
for (const kind of [orders, processes]) {
  const path = (framework) => `/${kind.name}/:key/${framework}/:action`;
  routes.post(path('express'), kind.nodeHandler('key', onExpress));
  hono.post(path('hono'), (c) => kind.withEntity(c.req.raw, c.req.param('key'), async (entity) => c.json(await run(entity, c.req.param('action'), c.env.incoming))));
  fastify.post(path('fastify'), kind.fastifyHandler('key', async (entity, request) => JSON.stringify(await run(entity, request.params.action, request.raw))));
}
await fastify.ready();
routes.post('/:kind/:key/hono/:action', getRequestListener(hono.fetch));
routes.post('/:kind/:key/fastify/:action', (request, response) => fastify.routing(request, response));
routes.post('/order/:key/old/:action', oldOrders.nodeHandler('key', onExpress));
routes.post('/order/:key/mixed/:action', orders.nodeHandler('key', (order, request, response, next) => next(order.set({ status: 'first' }))), nodeHandler(onExpress));

const keyless = {
  find,
  count: ([index, query, upTo]) => indexes[index].count(query, upTo),
  undefinedPrefix: () => indexes.status.find({ prefix: undefined }),
  checkCron: (parameters) => checkCron(...parameters).then(() => true),
  result: (job) => processes.jobResult(job, job),
  events: (key) => events[key] ?? [],
  async findAll([index, query]) {
    const keys = [];
    for await (const { key } of indexes[index].findAll(query)) keys.push(key);
    return keys;
  },
};
routes.post('/orders/:action', async (request, response) => response.json(await keyless[request.params.action](await json(request))));
