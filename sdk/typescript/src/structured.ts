import { deserialize, serialize } from 'node:v8';
import { bytes, type Codec } from './codecs.js';
import { encodeOrBlame } from './paths.js';
import { checked } from './readback.js';

/**
 * Keeps what `structuredClone` keeps, such as `Date`, `Map`, `Set`, `BigInt`, typed arrays and cycles, in V8's binary format.
 *
 * It rejects what would not read back the same, such as a function or an instance of your own class.
 * The format differs between Node and Bun.
 */
export const structured = checked<unknown>({
  encode: (value) => encodeOrBlame(value, serialize),
  // A copy, because typed arrays are read as views of the input.
  decode: (stored) => deserialize(new Uint8Array(bytes.decode(stored))),
} satisfies Codec<unknown>) as { encode(value: unknown): Uint8Array; decode<T>(stored: string | Uint8Array): T };
