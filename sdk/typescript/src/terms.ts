// Values as bytes that sort like them. "Encoding of terms" in docs/internals/indexes.md specifies these for all languages.
import { types } from 'node:util';

// The empty tuple makes TypeScript infer tuples.
/**
 * What an index finds entities by. A number must be finite, and a `bigint` has up to 64 bits.
 *
 * Numbers, bigints and dates sort together. An array is a tuple, which sorts by its first item, then by its second.
 */
export type Term = string | number | bigint | boolean | Date | Uint8Array | readonly [] | readonly Term[];

const SIGN = 1n << 63n;
const ALL_BITS = (1n << 64n) - 1n;

const bits = new DataView(new ArrayBuffer(8));

function double(value: number): string {
  // The addition turns -0 into 0.
  bits.setFloat64(0, value + 0);
  return (bits.getBigUint64(0) ^ (value < 0 ? ALL_BITS : SIGN)).toString(16).padStart(16, '0');
}

/** Beyond 53 bits, the distance from the next lower double follows that double. */
function integer(value: bigint): string {
  let floor = Number(value);
  if (floor > value) {
    bits.setFloat64(0, floor);
    bits.setBigUint64(0, bits.getBigUint64(0) + (floor < 0 ? 1n : -1n));
    floor = bits.getFloat64(0);
  }
  const rest = value - BigInt(floor);
  return double(floor) + (rest === 0n ? '' : rest.toString(16).padStart(3, '0'));
}

function tuple(items: readonly Term[]): Uint8Array {
  const bytes: number[] = [];
  for (const item of items) {
    for (const byte of encodeTerm(item)) bytes.push(...(byte < 2 ? [1, byte + 1] : [byte]));
    bytes.push(0);
  }
  return Buffer.from(bytes);
}

export function encodeTerm(term: Term): Uint8Array {
  if (typeof term === 'boolean' || (typeof term === 'string' && !/\p{Surrogate}/u.test(term))) return Buffer.from(String(term));
  if ((typeof term === 'number' || types.isDate(term)) && Number.isFinite(+term)) return Buffer.from(double(+term));
  if (typeof term === 'bigint' && term >= -SIGN && term <= ALL_BITS) return Buffer.from(integer(term));
  if (types.isUint8Array(term)) return term;
  if (Array.isArray(term)) return tuple(term);
  // Not the content of a string or an object, which may be a secret.
  const what = term && (typeof term === 'object' || typeof term === 'string') ? `this ${typeof term}` : String(term);
  throw new TypeError(`${what} is no term; use well-formed text, a boolean, a finite number, a bigint of 64 bits, a valid Date, bytes, or an array of these`);
}

/** That of a tuple also includes all tuples that start with its items: they have the byte 0 where this ends with 1. */
export function upperBound(term: Term): Term {
  if (!Array.isArray(term)) return term;
  return term.length === 0 ? Buffer.alloc(256, 255) : Buffer.from([...encodeTerm(term).subarray(0, -1), 1]);
}

/** For a path, a parameter or a line. */
export function escapeTerm(term: Term): string {
  const characters = Buffer.from(encodeTerm(term)).toString('latin1');
  return characters.replace(/[^\w-]/g, (byte) => `%${byte.charCodeAt(0).toString(16).padStart(2, '0')}`);
}

export function unescapeBytes(escaped: string): Buffer {
  return Buffer.from(escaped.replace(/%([0-9a-f]{2})/gi, (_, byte: string) => String.fromCharCode(parseInt(byte, 16))), 'latin1');
}
