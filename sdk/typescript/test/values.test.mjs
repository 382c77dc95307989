// What is stored reads back the same, or the write fails and names the path.
import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import { test } from 'node:test';
import { isDeepStrictEqual, types } from 'node:util';
import fc from 'fast-check';
import { bytes, json, Kind, message, structured, text } from 'funk-cluster';
import { z } from 'zod';
import { handlePage } from '../dist/changes.js';
import { decodeMessage, encodeMessage } from '../dist/messages.js';
import { parseGuarded } from '../dist/numbers.js';
import { SEED } from './seed.mjs';

const codecOf = (options) => new Kind('kind', options).definition.codec;
const RUNS = { seed: SEED, numRuns: 1000 };
const anything = fc.anything({ withBigInt: true, withBoxedValues: true, withDate: true, withMap: true, withSet: true, withSparseArray: true, withTypedArray: true, stringUnit: 'binary' });

/** Without the two differences that JSON may make. */
function normal(value) {
  if (Array.isArray(value)) return value.map(normal);
  if (value === null || typeof value !== 'object' || ![null, Object.prototype].includes(Object.getPrototypeOf(value))) return value === 0 ? 0 : value;
  return Object.fromEntries(Object.entries(value).flatMap(([name, part]) => (part === undefined ? [] : [[name, normal(part)]])));
}

test('JSON of a kind takes exactly the values that read back the same', () => {
  const codec = codecOf();
  const survives = (value) => {
    try {
      return isDeepStrictEqual(JSON.parse(JSON.stringify(value)), normal(value));
    } catch {
      return false;
    }
  };
  const check = (value) => (survives(value) ? assert.deepEqual(codec.decode(codec.encode(value)), normal(value)) : assert.throws(() => codec.encode(value), TypeError));
  fc.assert(fc.property(fc.oneof(anything, fc.jsonValue()), check), RUNS);
});

test('the codec structured keeps what structuredClone keeps', () => {
  const codec = codecOf({ codec: structured, version: 2, migrate: assert.fail });
  // By its text, because Node takes two invalid dates for different.
  const check = (value) => assert.equal(fc.stringify(codec.decode(codec.encode(value))), fc.stringify(structuredClone(value)));
  fc.assert(fc.property(anything, check), RUNS);
  const cyclic = { pattern: /a/gi, error: new RangeError('wrong', { cause: 1n }), buffer: Uint8Array.of(1).buffer };
  cyclic.all = new Map([[cyclic, new Set([cyclic])]]);
  assert.deepEqual(codec.decode(codec.encode(cyclic)), cyclic);
});

test('an error names the path', () => {
  class Money {
    cents = 1;
  }
  const cyclic = { list: [] };
  cyclic.list.push(cyclic);
  const rounding = { encode: (value) => JSON.stringify({ price: Math.round(value.price) }), decode: JSON.parse };
  for (const [codec, value, start] of [
    [json, { a: [1, { 'b c': NaN }] }, 'value.a[1]["b c"] cannot be stored: JSON has no NaN'],
    [json, { skipped() {}, list: [() => {}] }, 'value.list[0] cannot'],
    ...[[undefined], new Date(NaN), Uint8Array.of(1)].map((part) => [codecOf(), { part }, 'value.part']),
    [json, cyclic, 'value.list[0] cannot'],
    ...[1n, /a/, new Error('lost'), new Map()].map((part) => [json, { part }, 'value.part cannot']),
    [codecOf(), { at: [new Date()] }, 'value.at[0] is of the type Date, but would read back as string'],
    [codecOf(), { price: new Money() }, 'value.price is of the type Money'],
    [codecOf(), { [Symbol('lost')]: 1 }, 'value would lose a property'],
    [codecOf({ codec: rounding }), { price: 1.5 }, 'value.price would read back as another number'],
    [codecOf({ codec: text }), 'funk:v2\n', 'value cannot be stored: its bytes begin'],
    [structured, new Map([['k', { price: new Money() }]]), 'value.values()[0].price is of the type Money'],
    [structured, { set: new Set([() => {}]) }, 'value.set.values()[0] cannot'],
    [text, '\ud800', 'value cannot'],
  ]) {
    assert.throws(() => codec.encode(value), (error) => error instanceof TypeError && (error.message.startsWith(start) || assert.fail(error.message)));
  }
  assert.equal(json.encode({ at: new Date(0), price: new Money() }), '{"at":"1970-01-01T00:00:00.000Z","price":{"cents":1}}');
  assert.equal(json.encode([new Array(1), undefined, new Date(NaN), Uint8Array.of(7)]), '[[null],null,null,{"0":7}]');
});

test('a value is migrated from older versions, and not read by them', () => {
  const [first, second] = [codecOf(), codecOf({ version: 2, migrate: (version, { balance }) => ({ cents: balance * version }) })];
  assert.equal(second.encode({ cents: 150 }), 'funk:v2\n{"cents":150}');
  for (const stored of [first.encode({ balance: 150 }), second.encode({ cents: 150 })]) {
    for (const form of [stored, Buffer.from(stored)]) assert.deepEqual(second.decode(form), { cents: 150 });
  }
  assert.throws(() => first.decode(second.encode({ cents: 1 })), { status: 500, message: /newer version \(2; this program has 1\)/ });
  assert.throws(() => codecOf({ version: 2, migrate() {} }).decode('1'), /must return/);
  for (const options of [{ version: 2 }, { version: 0 }, { version: '1' }, { revert() {} }]) assert.throws(() => codecOf(options), TypeError);
  const stored = Buffer.of(1);
  codecOf({ codec: bytes }).decode(stored).fill(2);
  assert.equal(stored[0], 1);
});

test('so is a message', () => {
  const [First, Second] = [message('Pay'), message('Pay', { version: 2, migrate: (version, euros) => ({ cents: euros * 100 }) })];
  const sent = (message) => decodeMessage(Buffer.from(encodeMessage(message)));
  assert.equal(encodeMessage(First(2)), '{"type":"Pay","version":1,"data":2}');
  assert.deepEqual(Second.read(sent(First(2))), { cents: 200 });
  assert.throws(() => First.read(sent(Second({ cents: 1 }))), /newer version/);
  assert.throws(() => sent(First({ at: new Date() })), /value\.data\.at/);
  for (const mistake of [{ type: 'Pay', euros: 1 }, First]) assert.throws(() => encodeMessage(mistake), /no message/);
  assert.throws(() => decodeMessage(Buffer.from('{"data":1}')), /no type/);
});

test('a number that would be rounded is not read', () => {
  for (const number of ['1234567890123456789', '-9007199254740993', '1234567890123456768', '0.1234567890123456789012', '1e400', '1e-400']) {
    for (const stored of [number, `{"a": [1, ${number}]}`]) assert.throws(() => json.decode(stored), RangeError, stored);
    assert.deepEqual(json.decode(JSON.stringify(['\\', `":${number}`])), ['\\', `":${number}`]);
  }
  assert.deepEqual(json.decode('[9007199254740992,1000000000000000000000,0.10000000000000001,1.5000000000000000000]'), [2 ** 53, 1e21, 0.1, 1.5]);
  // A client may not need every field of a response.
  const response = parseGuarded('{"ids":[1,1234567890123456789]}');
  assert.equal(response.ids[0], 1);
  assert.throws(() => response.ids[1], RangeError);
  fc.assert(fc.property(fc.double({ noNaN: true, noDefaultInfinity: true }), (number) => json.decode(json.encode(number)) === number), RUNS);
  assert.throws(() => codecOf({ codec: schema({ id: z.number() }) }).decode('{"id":1234567890123456789}'), /value\.id has a number/);
});

/** A codec that drops unknown fields, and rounds numbers. */
const schema = (fields, prepare = (data) => data) => ({ encode: JSON.stringify, decode: (stored) => z.object(fields).parse(prepare(JSON.parse(text.decode(stored)))) });
const cents = z.number().default(0);

test('a renamed field does not read as its default', () => {
  assert.throws(() => codecOf({ codec: schema({ cents }) }).decode('{"balance":500}'), /lacks "cents" and has the unknown "balance"/);
  assert.throws(() => codecOf({ codec: schema({ list: z.array(z.object({ cents })) }) }).decode('{"list":[{"balance":0}]}'), /value\.list\[0\] lacks/);
  const aliased = codecOf({ codec: schema({ cents, id: z.string().default(() => crypto.randomUUID()) }, (data) => ({ cents: data.balance, ...data })) });
  for (const balance of [0, 1, 500]) assert.equal(aliased.decode(JSON.stringify({ balance })).cents, balance);
  assert.equal(aliased.encode({ cents: 1, id: 'a' }, '{"balance":500}'), '{"cents":1,"id":"a"}');
  for (const field of [cents, z.number()]) {
    const migrated = codecOf({ codec: schema({ cents: field }), version: 2, migrate: (version, { balance }) => ({ cents: balance }) });
    assert.deepEqual(migrated.decode('{"balance":500}'), { cents: 500 });
  }
});

test('unknown fields stay with their object', () => {
  const codec = codecOf({ codec: schema({ inner: z.object({ cents }).optional(), list: z.array(z.object({ cents })) }) });
  const stored = '{"inner":{"cents":1,"id":1234567890123456789},"list":[{"cents":1,"tag":"a"},{"cents":2}],"__proto__":1}';
  const write = (inner, ...list) => codec.encode({ inner, list: list.map((cents) => ({ cents })) }, stored);
  assert.equal(write({ cents: 5 }, 3, 1), '{"inner":{"cents":5,"id":1234567890123456789},"list":[{"cents":3},{"cents":1,"tag":"a"}],"__proto__":1}');
  assert.equal(write(undefined, 2), '{"list":[{"cents":2}],"__proto__":1}');
  assert.throws(() => write(undefined, 7, 2), /value\.list has a changed element/);
  assert.throws(() => codec.encode({ list: [{ cents: 1 }] }, '{"list":[{"cents":1,"tag":"a"},{"cents":1}]}'), /changed element/);
});

test('a message with an unknown field is not read', () => {
  const [Older, Newer] = [{ cents }, { cents, currency: z.string().nullable() }].map((fields) => message('Pay', { codec: schema(fields) }));
  const read = (currency) => Older.read(decodeMessage(encodeMessage(Newer({ cents: 1, currency }))));
  assert.throws(() => read('EUR'), /does not know the field "currency"/);
  assert.deepEqual(read(null), { cents: 1 });
});

test('CommonJS gets the same exports, without loading an ES module', async () => {
  for (const name of ['funk-cluster', 'funk-cluster/client', 'funk-cluster/testing']) {
    const required = createRequire(import.meta.url)(name);
    assert.ok(!types.isModuleNamespaceObject(required));
    assert.deepEqual(Object.keys(required).sort(), Object.keys(await import(name)));
  }
});

/** Registers a handler of changes. The result posts stored values to it, as one page. */
function poster(handler) {
  const carts = new Kind('cart');
  carts.onChanges('copy', handler);
  return (...values) => {
    const changes = values.map((value) => ({ type: 'value', kind: 'cart', key: 'ann', time_ms: 0, text: value }));
    return handlePage(new Map([['cart', carts.definition]]), Buffer.from(JSON.stringify({ reader: 'copy', changes })));
  };
}

test('a change that cannot be decoded names its entity when it is read', async () => {
  const post = poster((page) => page.changes[0].value);
  await assert.rejects(post('{'), (error) => error.message.includes('cart "ann"') && error.cause instanceof Error);
  await post('{}', '{');
});

test('a page is rejected while the handler has an earlier one', async () => {
  let finish;
  const post = poster(() => finish ?? new Promise((resolve) => (finish = resolve)));
  const first = post();
  await assert.rejects(post(), /still busy/);
  finish();
  await first;
  await post();
});
