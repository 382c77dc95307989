import { markNumbers, wouldRound } from './numbers.js';
import { encodeOrBlame } from './paths.js';

/** How values are stored. A string stands for its UTF-8 bytes. Types are not checked at run time, unless the codec checks them. */
export interface Codec<T> {
  /** Converts a value to what is stored, or throws. */
  encode(value: T): string | Uint8Array;
  /** Reverses `encode`. Valid UTF-8 may arrive as a string or as bytes. */
  decode(stored: string | Uint8Array): T;
}

const utf8 = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** Stores a string as UTF-8. */
export const text: Codec<string> = {
  encode(value) {
    if (/\p{Surrogate}/u.test(value)) throw new TypeError('value cannot be stored as text: it has half of a surrogate pair; use the codec json');
    return value;
  },
  decode: (stored) => (typeof stored === 'string' ? stored : utf8.decode(stored)),
};

/** Stores bytes as they are. */
export const bytes: Codec<Uint8Array> = {
  encode: (value) => value,
  decode: (stored) => (typeof stored === 'string' ? new TextEncoder().encode(stored) : stored),
};

/** `JSON.stringify` would turn these into `{}`. What it only converts, such as a typed array or a hole in an array, is for a `Kind` to reject. */
const LOSSY_TYPE = /^(Map|Set|Weak\w+|Promise|RegExp|Error|\w*ArrayBuffer|DataView|\w*Generator|\w+ Iterator|Blob|File|Headers|URLSearchParams)$/;

/** What is lost of a value in JSON, if anything. */
function loss(value: unknown, isInArray: boolean): string | undefined {
  if (typeof value === 'number') return Number.isFinite(value) ? undefined : String(value);
  if (typeof value === 'object') return LOSSY_TYPE.exec(Object.prototype.toString.call(value).slice('[object '.length, -1))?.[0];
  return isInArray && ['function', 'symbol'].includes(typeof value) ? `${typeof value} in an array` : undefined;
}

function rejectLossy(this: unknown, _name: string, value: unknown): unknown {
  const lost = loss(value, Array.isArray(this));
  if (lost === undefined) return value;
  throw new TypeError(`JSON has no ${lost}; use plain objects, arrays and finite numbers, or the codec structured, and await promises`);
}

/** Stores plain objects, arrays, strings, finite numbers, booleans and `null`. It is the default codec, and the Python SDK can read it. */
export const json = {
  /** Converts a value to JSON. Throws a `TypeError` for what JSON would lose, such as a `Map` or `NaN`. */
  encode(value: unknown): string {
    if (typeof value === 'string' || Number.isFinite(value)) return JSON.stringify(value);
    const encoded: string | undefined = encodeOrBlame(value, (part) => JSON.stringify(part, rejectLossy));
    if (encoded === undefined) throw new TypeError(`${typeof value} cannot be stored as JSON; pass or return a value; only delete() removes one`);
    return encoded;
  },
  /** Parses JSON, without checking that it is a `T`. Throws a `RangeError` for a number that JavaScript would round. */
  decode<T>(stored: string | Uint8Array): T {
    const source = text.decode(stored);
    const value = JSON.parse(source) as T;
    if (markNumbers(source) !== source) throw wouldRound('the JSON');
    return value;
  },
};
