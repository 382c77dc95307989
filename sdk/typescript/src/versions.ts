// Versions of values and messages, and their migration.
import type { Codec } from './codecs.js';
import { FunkError } from './error.js';
import type { Stored } from './protocol.js';

/** The version of a value or message, and the migration of older ones. */
export interface Versioning<T> {
  /** The present version: 1 by default. Raise it when the meaning or the name of a field changes. */
  version?: number;
  /** Converts what an older version has written into the present type. Required from version 2. */
  migrate?(version: number, old: never): T;
}

/** Values of version 1 have no such prefix. */
const PREFIX = /^funk:v([1-9]\d{0,9})\n/;
const MAX_PREFIX_BYTES = 17;
const MAX_VERSION = 2 ** 32 - 1;

export function checkVersion(subject: string, version: number): number {
  if (Number.isInteger(version) && version >= 1 && version <= MAX_VERSION) return version;
  throw new TypeError(`the version of ${subject} must be an integer from 1, not ${version}`);
}

export function withVersion(version: number, content: Stored): Stored {
  const prefix = `funk:v${version}\n`;
  return typeof content === 'string' ? prefix + content : Buffer.concat([Buffer.from(prefix), content]);
}

/** Reverses `withVersion`. Returns `undefined` if there is no prefix. */
export function splitVersion(stored: Stored): { version: number; content: Stored } | undefined {
  const found = PREFIX.exec(typeof stored === 'string' ? stored : String.fromCharCode(...stored.subarray(0, MAX_PREFIX_BYTES)));
  if (!found) return undefined;
  return { version: Number(found[1]), content: typeof stored === 'string' ? stored.slice(found[0].length) : stored.subarray(found[0].length) };
}

export class Versions<T> {
  readonly current: number;

  constructor(
    /** For errors. */
    private readonly subject: string,
    private readonly options: Versioning<T> = {},
  ) {
    this.current = checkVersion(subject, options.version ?? 1);
    if (this.current > 1 && !options.migrate) throw new TypeError(`${subject} has version ${this.current}, so it needs migrate(version, old)`);
  }

  /** `decode` is not called for a newer version. */
  read(version: number, decode: () => unknown): T {
    if (version === this.current) return decode() as T;
    if (version > this.current) {
      throw new FunkError(500, `${this.subject} was written by a newer version (${version}; this program has ${this.current}); finish the rollout`);
    }
    const value = this.options.migrate?.(version, decode() as never);
    if (value === undefined || value instanceof Promise) throw new TypeError(`migrate() of ${this.subject} must return the value for version ${version}`);
    return value;
  }

  /** The codec, with the version before its bytes. */
  around(codec: Codec<T>): Codec<T> {
    return {
      encode: (value) => {
        const stored = codec.encode(value);
        if (this.current > 1) return withVersion(this.current, stored);
        if (splitVersion(stored)) throw new TypeError('value cannot be stored: its bytes begin with funk:v, which marks a version');
        return typeof stored === 'string' ? stored : Buffer.from(stored);
      },
      decode: (stored) => {
        const { version, content } = splitVersion(stored) ?? { version: 1, content: stored };
        // A copy, so that a change of the result does not change what the session has cached.
        return this.read(version, () => codec.decode(typeof content === 'string' ? content : new Uint8Array(content)));
      },
    };
  }
}
