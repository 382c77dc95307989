// The stored form of the results of steps, which has the version of the code that has written it (rule W16).
import { json, type Codec } from './codecs.js';
import { FunkError } from './error.js';
import { Unstorable } from './failures.js';
import { decodeFields, decodeOlder } from './fields.js';
import type { Stored } from './protocol.js';
import { checked } from './readback.js';
import { splitVersion, withVersion } from './versions.js';

const MAX_RESULT_BYTES = 512 << 10;

/** JSON, but an action may also return nothing. */
export const resultJson: Codec<unknown> = {
  encode: (value) => (value === undefined ? '' : json.encode(value)),
  decode: (stored) => (stored.length === 0 ? undefined : json.decode(stored)),
};

/** How a job reads the result of a step. */
export interface Reading<R> {
  codec: Codec<R>;
  migrate?: ((version: number, old: never) => R) | undefined;
}

/** A retry would only repeat the action, so a result that cannot be stored ends the job. The result of a job has no `version`. */
export function encodeResult<R>(name: string, result: R, codec: Codec<R>, version?: number): Stored {
  try {
    const encoded = checked(codec).encode(result);
    // Version 1 needs its line only before bytes that look like one.
    const stored = version !== undefined && (version > 1 || splitVersion(encoded)) ? withVersion(version, encoded) : encoded;
    if (Buffer.byteLength(stored) <= MAX_RESULT_BYTES) return stored;
    throw new RangeError(`it has ${Buffer.byteLength(stored)} bytes; at most ${MAX_RESULT_BYTES} are allowed`);
  } catch (error) {
    throw new Unstorable(`the result of "${name}" cannot be stored: ${error instanceof Error ? error.message : String(error)}`);
  }
}

/** `current` is the version in which this program has the job. */
export function decodeResult<R>(name: string, stored: Stored, { codec, migrate }: Reading<R>, current: number): R {
  const { version, content } = splitVersion(stored) ?? { version: 1, content: stored };
  if (version > current) throw new FunkError(501, `the result of "${name}" was written by a newer version (${version}; this program has ${current}); finish the rollout`);
  if (version < current && migrate) return migrate(version, decodeOlder(codec, content) as never);
  return codec === resultJson ? codec.decode(content) : decodeFields(codec, content);
}
