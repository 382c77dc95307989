// The stored forms of the errors and results of steps.
import assert from 'node:assert/strict';
import { spawnSync } from 'node:child_process';
import { test } from 'node:test';
import { inspect } from 'node:util';
import { bytes } from 'funk-cluster';
import { decodeResult, encodeResult, resultJson } from '../dist/results.js';
import { loadError, storeError } from '../dist/stored-errors.js';

const ADVICE = /classify the error inside the step/;
const copyOf = (error) => loadError(storeError(error));

test('Retry-After is the only header that is stored', () => {
  const headers = { 'Retry-After': '7', 'set-cookie': 'secret' };
  const error = Object.assign(new Error('busy'), { headers, response: new Response('', { status: 429, headers }) });
  assert.doesNotMatch(String(storeError(error)), /secret/);
  // The error of a nested step is stored twice.
  const copy = copyOf(copyOf(error));
  assert.deepEqual([copy.headers['Retry-After'], copy.response.status, copy.response.headers.get('RETRY-AFTER')], ['7', 429, '7']);
  for (const read of [() => copy.headers['set-cookie'], () => copy.response.headers.get('set-cookie')]) assert.throws(read, ADVICE);
});

test('a dropped property cannot be read', () => {
  const marker = Symbol.for('library.error');
  const stored = copyOf(copyOf(Object.assign(new Error('failed'), { body: 'x'.repeat(10_000), reply: { code: 7, parse() {} }, [marker]: true })));
  for (const read of [(copy) => copy.body, (copy) => copy.reply.parse, (copy) => copy[marker]]) assert.throws(() => read(stored), ADVICE);
  assert.deepEqual([stored.reply.code, stored.absent], [7, undefined]);
  assert.match(inspect(stored), /failed/);
});

test('the line for operators names the members of a group', () => {
  const error = new AggregateError([new Error('down'), new AggregateError([new Error('late'), 'lost']), new Error('down')], 'parcels');
  error.errors.push(error);
  assert.match(String(storeError(error)), /^AggregateError: parcels: down; late; lost; parcels\n/);
});

test('a rejection outside a job still ends the process', () => {
  const program = `import { catchRejectionsOfJobs } from '${new URL('../dist/ignored.js', import.meta.url)}'; catchRejectionsOfJobs(); Promise.reject(new Error('foreign'));`;
  const { status, stderr } = spawnSync(process.execPath, ['--input-type=module', '--eval', program]);
  assert.deepEqual([status, String(stderr).includes('Error: foreign')], [1, true]);
});

test('a copy gets the methods of its class from instanceof', () => {
  class Declined extends Error {
    status = 402;

    get isFinal() {
      return this.status === 402;
    }
  }
  const copy = copyOf(new Declined());
  assert.throws(() => copy.isFinal, ADVICE);
  assert.ok(copy instanceof Declined && copy.isFinal);
});

test('an error that 0.1.3 has stored is loaded', () => {
  const stored = 'TypeError: wrong\n[5,["error",{"code":7,"name":"TypeError","message":"wrong"},["TypeError","Error","Object"]]]';
  const error = loadError(stored);
  assert.deepEqual([error instanceof TypeError, error.code, error.message], [true, 7, 'wrong']);
});

test('a result has the version of its job, and a newer one is declined', () => {
  assert.deepEqual([1, 2].map((version) => encodeResult('step', 7, resultJson, version)), ['7', 'funk:v2\n7']);
  assert.throws(() => decodeResult('step', 'funk:v3\n7', { codec: resultJson }, 2), { status: 501 });
  const lookalike = new TextEncoder().encode('funk:v3\n');
  assert.deepEqual([...decodeResult('step', encodeResult('step', lookalike, bytes, 1), { codec: bytes }, 1)], [...lookalike]);
});
