// What the tests run in a handler, with each framework. A failed assertion fails the request.
import assert from 'node:assert/strict';
import { bytes, text, transaction } from 'funk-cluster';

async function all(iterator) {
  const found = [];
  for await (const element of iterator) found.push(element);
  return found;
}

const values = (entries) => entries.map((entry) => entry.value);

export const get = (entity) => entity.get();
export const set = (entity, value) => entity.set(value);
export const increment = (entity) => entity.update((count = 0) => count + 1);
export const incrementTwice = (entity) => Promise.all([increment(entity), increment(entity)]);
export const keep = (entity) => entity.update((value) => value);
export const identify = ({ key, epoch }) => ({ key, epoch });
export const append = (entity, entries) => entries.forEach((entry) => entity.log('events').append(entry));
export const appendBytes = (entity, entries) => entries.forEach((entry) => entity.log('events', bytes).append(Buffer.from(entry)));
export const keepLast = (entity, count) => entity.log('events').keepLast(count);
export const follow = (entity) => entity.follow('events');
export const followLast = (entity) => entity.follow('events', { last: 1 });
export const followBriefly = (entity) => entity.follow('events', { notBefore: 1, maxAge: 0.5 });
export const send = (entity, key) => ['é', { n: 2 }].forEach((message) => entity.send(key, message));
export const ring = (entity) => entity.setTimer('bell', { after: 0.01 });
export const work = (entity) => entity.startJob('count');
export const incrementOutside = (_, { key, epoch }) => transaction(key, increment, { epoch }).catch(({ status }) => ({ status }));

export function writeThenRead(entity) {
  entity.set(1);
  append(entity, [1, 2]);
  entity.map('map').put('item', 3);
  return entity.map('map').get('item');
}

export async function fail(entity) {
  await writeThenRead(entity);
  entity.set(2);
  throw new Error('deliberate');
}

export async function ignoreError(entity) {
  entity.set(1);
  entity.log('events').trim(undefined);
  await entity.log('events').indexes().catch(() => {});
}

/** Each is a test of its own, on a new key. */
export const checks = {
  async 'a map takes any item, and reads ranges across pages'(entity) {
    const map = entity.map('map');
    const odd = ['', '.', '..', 'a b+c', 'a/b?c=%41&#', 'é😀'];
    for (const item of odd) map.put(item, { item });
    for (const item of odd) assert.deepEqual(await map.get(item), { item });
    const items = async (range) => (await all(map.range(range))).map(([item]) => item);
    assert.deepEqual(await items(), odd);
    const many = Array.from({ length: 600 }, (_, index) => `n +${1000 + index}`);
    for (const item of many) map.put(item, null);
    assert.deepEqual(await items({ prefix: 'n +' }), many);
    assert.deepEqual(await items({ from: many[5], limit: 300 }), many.slice(5, 305));
    assert.deepEqual(await items({ after: many[5], before: many[590], reverse: true }), many.slice(6, 590).reverse());
    map.delete('');
    assert.deepEqual([await map.get(''), await map.get(many[0]), await map.length()], [undefined, null, 605]);
    map.clear();
    assert.equal(await map.length(), 0);
  },

  async 'a log takes more entries than one batch, and is read and trimmed'(entity) {
    const log = entity.log('log');
    const many = [...Array(4200).keys()];
    for (const entry of many) log.append(entry);
    assert.deepEqual(values(await all(log.read())), many);
    assert.deepEqual(values(await all(log.read({ from: 7, limit: 300 }))), many.slice(7, 307));
    assert.deepEqual(values(await log.last(2, { before: 9 })), [7, 8]);
    log.trim(10);
    assert.deepEqual(await log.indexes(), { first: 10, next: 4200 });
    log.keepLast(2);
    assert.deepEqual(values(await log.last(5)), [4198, 4199]);
    log.clear();
    assert.deepEqual([await log.last(5), await all(log.read())], [[], []]);
  },

  async 'reads continue after a page that its size has ended'(entity) {
    const log = entity.log('log', text);
    const letters = [...'abcdefghijk'];
    for (const letter of letters) {
      log.append(letter.repeat(500_000));
      await entity.commit();
    }
    for (const entries of [await log.last(11), await all(log.read())]) assert.deepEqual(entries.map(({ value }) => value[0]), letters);
  },

  async 'bytes and text arrive unchanged, whatever their size in a batch'(entity) {
    for (const row of [[], [0xff, 0], [0xef, 0xbb, 0xbf, 65]]) {
      entity.map('map', bytes).put('row', Uint8Array.from(row));
      assert.deepEqual([...(await entity.map('map', bytes).get('row'))], row);
    }
    const escaped = '\0'.repeat(400_000);
    for (let round = 0; round < 5; round++) entity.map('map', text).put('row', escaped);
    assert.ok((await entity.map('map', text).get('row')) === escaped);
  },

  async 'a snapshot has what is committed, and a rollback returns to it'(entity) {
    const view = async (source) => [await source.get(), await source.map('map').get('item'), values(await source.log('events').last(9))];
    await writeThenRead(entity);
    assert.deepEqual(await view(entity.snapshot), [undefined, undefined, []]);
    await entity.commit();
    entity.set(5);
    entity.delete();
    entity.set(1);
    assert.deepEqual(await view(entity), [1, undefined, []]);
    assert.deepEqual(await view(entity.snapshot), [1, 3, [1, 2]]);
    entity.set(6);
    await entity.rollback();
    assert.deepEqual(await view(entity), [1, 3, [1, 2]]);
  },

  async 'a value is read again after a commit'(entity) {
    await increment(entity);
    await entity.commit();
    await transaction(entity.key, increment, { epoch: entity.epoch });
    assert.equal(await increment(entity), 3);
  },

  async 'a transaction that throws changes nothing, and its entity closes'(entity) {
    await entity.commit();
    await assert.rejects(transaction(entity.key, fail), /deliberate/);
    const escaped = await transaction(entity.key, (inner) => inner);
    assert.throws(() => escaped.set(1), { status: 410 });
    assert.equal(await entity.get(), undefined);
  },

  async 'timers, the expiry and jobs are set, read and cancelled'(entity) {
    const at = new Date('2100-01-01T00:00:00.250Z');
    const view = () => Promise.all([entity.timer('timer'), entity.expiry(), entity.hasJob('job')]);
    entity.setTimer('timer', { at });
    entity.setExpiry({ at });
    entity.startJob('job');
    assert.deepEqual(await view(), [at, at, true]);
    entity.cancelTimer('timer');
    entity.cancelExpiry();
    entity.cancelJob('job');
    assert.deepEqual(await view(), [undefined, undefined, false]);
  },

  async 'bad input is rejected where it is passed'(entity) {
    for (const name of ['', 'a/b', 'a?keep=0', 'é', undefined]) assert.throws(() => entity.log(name), TypeError);
    for (const value of [undefined, NaN, { tags: new Set() }, Promise.resolve()]) assert.throws(() => entity.set(value), TypeError);
    assert.throws(() => entity.map('map').put(undefined, 1), TypeError);
    assert.throws(() => entity.setTimer('timer', { seconds: 1 }), TypeError);
    assert.throws(() => append(entity, Array(100).fill('x'.repeat(200_000))), { status: 413 });
    await entity.rollback();
  },
};

export const check = (entity, name) => checks[name](entity);

export function onlyMessages(entity) {
  entity.requireCaller('message');
  return increment(entity);
}
