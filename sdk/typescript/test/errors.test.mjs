// The stored forms of the errors and results of steps.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { inspect } from 'node:util';
import { bytes } from 'funk-cluster';
import { decodeResult, encodeResult, resultJson } from '../dist/results.js';
import { loadError, storeError } from '../dist/stored-errors.js';

const ADVICE = /classify the error inside the step/;
const copyOf = (error, isStrict) => loadError(storeError({ error, at: 1 }, isStrict), isStrict).error;

for (const isStrict of [false, true]) {
  test(`Retry-After is the only header that is stored, ${isStrict ? 'with' : 'without'} strictJobs`, () => {
    const headers = { 'Retry-After': '7', 'set-cookie': 'secret' };
    const error = Object.assign(new Error('busy'), { headers, response: new Response('', { status: 429, headers }) });
    assert.doesNotMatch(String(storeError({ error, at: 1 }, isStrict)), /secret/);
    // The error of a nested step is stored twice.
    const copy = copyOf(copyOf(error, isStrict), isStrict);
    assert.deepEqual([copy.headers['Retry-After'], copy.response.status, copy.response.headers.get('RETRY-AFTER')], ['7', 429, '7']);
    for (const read of [() => copy.headers['set-cookie'], () => copy.response.headers.get('set-cookie')]) {
      if (isStrict) assert.throws(read, ADVICE);
      else assert.ok(!read());
    }
  });
}

test('a dropped property is missing, and in a strict kind cannot be read', (t) => {
  t.mock.method(console, 'warn', () => {});
  const marker = Symbol.for('library.error');
  const error = Object.assign(new Error('failed'), { body: 'x'.repeat(10_000), reply: { code: 7, parse() {} }, [marker]: true });
  const [lenient, strict] = [copyOf(error, false), copyOf(copyOf(error, true), true)];
  for (const read of [(copy) => copy.body, (copy) => copy.reply.parse, (copy) => copy[marker]]) {
    assert.equal(read(lenient), undefined);
    assert.throws(() => read(strict), ADVICE);
  }
  assert.deepEqual([strict.reply.code, strict.absent], [7, undefined]);
  assert.match(inspect(strict), /failed/);
});

test('another kind gets one warning for each dropped property that it looks for', (t) => {
  const warn = t.mock.method(console, 'warn', () => {});
  const copy = copyOf(Object.assign(new RangeError('failed'), { body: 'x'.repeat(10_000), request: {} }), false);
  assert.deepEqual([copy.body, copy instanceof RangeError, 'request' in copy, copy.body, copy.absent], [undefined, true, false, undefined, undefined]);
  assert.deepEqual(warn.mock.calls.map((call) => call.arguments[0].split(' ')[2]), ['body', 'request']);
  assert.match(inspect(copy), /failed/);
});

test('a strict copy gets the methods of its class from instanceof', () => {
  class Declined extends Error {
    status = 402;

    get isFinal() {
      return this.status === 402;
    }
  }
  const copy = copyOf(new Declined(), true);
  assert.throws(() => copy.isFinal, ADVICE);
  assert.ok(copy instanceof Declined && copy.isFinal);
});

test('an error that 0.1.3 has stored is loaded', () => {
  const stored = 'TypeError: wrong\n[5,["error",{"code":7,"name":"TypeError","message":"wrong"},["TypeError","Error","Object"]]]';
  const { error, at } = loadError(stored, true);
  assert.deepEqual([error instanceof TypeError, error.code, error.message, at], [true, 7, 'wrong', 5]);
});

test('a result has the version of its job, and a newer one is declined', () => {
  assert.deepEqual([1, 2].map((version) => encodeResult('step', 7, resultJson, version)), ['7', 'funk:v2\n7']);
  assert.throws(() => decodeResult('step', 'funk:v3\n7', { codec: resultJson }, 2), { status: 501 });
  const lookalike = new TextEncoder().encode('funk:v3\n');
  assert.deepEqual([...decodeResult('step', encodeResult('step', lookalike, bytes, 1), { codec: bytes }, 1)], [...lookalike]);
});
