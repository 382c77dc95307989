// Keeps one id from naming several entities, such as 7, 07 and 007.
import { FunkError } from './error.js';

/** A key as a framework or a validator has converted it. The entity's key is its text. */
export type Key = string | number | bigint;

const isExact = (key: Key) => typeof key !== 'number' || Math.abs(key) <= Number.MAX_SAFE_INTEGER;

/** The handlers turn this into a response with its status. */
export class NoncanonicalKey extends FunkError {
  constructor(written = '', canonical: Key = '') {
    // `Number` reads a blank as 0, and rounds a large id to another. Such advice would name somebody else's entity.
    const isSameId = written.trim() !== '' && canonical !== '' && isExact(canonical);
    super(404, isSameId ? `write this key as ${canonical}` : 'this key is not valid');
  }
}

export const isKey = (key: unknown): key is Key => ['string', 'number', 'bigint'].includes(typeof key);

export function keyText(key: Key): string {
  if (!isKey(key)) throw new TypeError(`a key must be a string, a number or a bigint, not ${typeof key}`);
  if (!isExact(key)) throw new NoncanonicalKey();
  if (key === '') throw new FunkError(400, 'a key cannot be empty');
  return String(key);
}

/** Throws unless `key` is the text of what it is converted to. */
export function requireCanonical(key: string, convert: (key: string) => Key): void {
  let converted: unknown;
  try {
    converted = convert(key);
  } catch {
    throw new NoncanonicalKey();
  }
  if (!isKey(converted)) throw new TypeError('the option key of a kind must return a string, a number or a bigint, or throw');
  if (typeof converted === 'number' && !Number.isFinite(converted)) throw new NoncanonicalKey();
  if (String(converted) !== key) throw new NoncanonicalKey(key, converted);
}

const fold = (key: string) => key.normalize('NFKD').toLowerCase().replace(/[^\p{L}\p{N}]/gu, '');

/** Whether a common conversion turns `written` into `converted`. That tells a client's mistake from a wrong route. Both are rejected. */
export function isSpellingOf(written: string, converted: Key): boolean {
  const numbers = [Number(written), parseFloat(written), parseInt(written)];
  return fold(written) === fold(String(converted)) || numbers.some((number) => String(number) === String(converted));
}
