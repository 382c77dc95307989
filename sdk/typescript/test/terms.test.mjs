// Terms have the bytes that the manual specifies.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import fc from 'fast-check';
import { Kind } from 'funk-cluster';
import { encodeTerm, escapeTerm, unescapeBytes } from '../dist/terms.js';
import { SEED } from './seed.mjs';

const RUNS = { seed: SEED, numRuns: 1000 };
const compare = (a, b) => (a < b ? -1 : a > b ? 1 : 0);
const compareTerms = (a, b) => Buffer.compare(encodeTerm(a), encodeTerm(b));

test('the examples of the manual', () => {
  for (const [term, expected] of [
    ['unpaid', 'unpaid'],
    [true, 'true'],
    [0, '8000000000000000'],
    [-0, '8000000000000000'],
    [1, 'bff0000000000000'],
    [1n, 'bff0000000000000'],
    [-2.5, '3ffbffffffffffff'],
    [2n ** 53n + 1n, 'c340000000000000001'],
    [2n ** 64n - 1n, 'c3efffffffffffff7ff'],
    [new Date(1000), 'c08f400000000000'],
    [['a', 1], 'a\0bff0000000000000\0'],
    [['\0\x01'], '\x01\x01\x01\x02\0'],
  ]) {
    assert.equal(Buffer.from(encodeTerm(term)).toString(), expected);
  }
  for (const other of [null, undefined, NaN, -Infinity, {}, new Date(NaN), 2n ** 64n, -(2n ** 63n) - 1n, '\ud800', [undefined], new Map()]) {
    assert.throws(() => encodeTerm(other), /is no term/);
  }
});

test('numbers, bigints and dates sort together', () => {
  const [min, max] = [-(2n ** 63n), 2n ** 64n - 1n];
  const bigint = fc.bigInt({ min, max });
  const number = fc.oneof(fc.double({ noNaN: true, noDefaultInfinity: true }), fc.integer(), bigint, bigint.map(Number), fc.date({ noInvalidDate: true }));
  // Where the distance between doubles changes.
  const edge = fc.tuple(fc.bigInt(52n, 64n), fc.constantFrom(1n, -1n)).map(([power, sign]) => sign << power);
  const step = fc.bigInt(-3000n, 3000n);
  const near = fc.tuple(fc.oneof(bigint, edge), step, step).map(([base, a, b]) => [base + a, base + b]).filter((pair) => pair.every((n) => n >= min && n <= max));
  const pair = fc.oneof(fc.tuple(number, number), near, near.map(([a, b]) => [a, Number(b)]));
  fc.assert(fc.property(pair, ([a, b]) => compareTerms(a, b) === compare(a, b)), { ...RUNS, numRuns: 3000 });
});

test('tuples sort by their items, and begin with their first ones', () => {
  const tuple = fc.tuple(fc.string({ unit: fc.constantFrom('\0', '\x01', '\x02'), maxLength: 3 }), fc.integer());
  fc.assert(fc.property(tuple, tuple, (a, b) => {
    assert.equal(compareTerms(a, b), compare(a[0], b[0]) || compare(a[1], b[1]));
    assert.equal(escapeTerm(a).startsWith(escapeTerm([b[0]])), a[0] === b[0]);
  }), RUNS);
});

test('any bytes survive their escape', () => {
  fc.assert(fc.property(fc.uint8Array(), (term) => /^[\w%-]*$/.test(escapeTerm(term)) && unescapeBytes(escapeTerm(term)).equals(term)), RUNS);
});

test('a query for a missing term, and a wrong declaration, fail at once', async () => {
  const kind = new Kind('kind');
  await assert.rejects(kind.index('a', () => []).find({ equal: undefined }), /undefined is no term/);
  assert.throws(() => kind.index('a', () => []), /two indexes/);
  assert.throws(() => kind.index('b', () => [], { version: 0 }), /integer from 1/);
  assert.throws(() => kind.index('x'.repeat(65), () => []), /64 bytes/);
});
