// Versions of values and messages, and their migration.
import type { Codec } from './codecs.js';
import { FunkError } from './error.js';
import { decodeFields, decodeOlder, keepUnknownFields } from './fields.js';
import type { Stored } from './protocol.js';
import { checked, checkReadsBack } from './readback.js';

/** The version of a value or message, and the migration of older ones. */
export interface Versioning<T> {
  /** The present version: 1 by default. Raise it when the meaning or the name of a field changes. */
  version?: number;
  /** Converts what an older version has written into the present type. Required from version 2. */
  migrate?(version: number, old: never): T;
  /**
   * The inverse of `migrate`: converts a value to the previous version, in which it is then stored or sent.
   *
   * So the release that raises the version can be rolled back. Remove this function in the next release.
   */
  revert?(value: T): unknown;
}

/** The codec of an entity's value. `previous` is what the value replaces, if that has been read. */
export interface ValueCodec<T> extends Codec<T> {
  encode(value: T, previous?: Stored | null): Stored;
  /** The program's own codec, without versions and checks. */
  readonly plain: Codec<T>;
  /** Whether the encoding depends on the version that is stored. */
  readonly needsPrevious: boolean;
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

const split = (stored: Stored) => splitVersion(stored) ?? { version: 1, content: stored };

/** A copy, so that a change of a decoded value does not change what the session has cached. */
const copyOf = (content: Stored) => (typeof content === 'string' ? content : new Uint8Array(content));

export class Versions<T> {
  readonly current: number;

  constructor(
    /** For errors. */
    private readonly subject: string,
    private readonly options: Versioning<T> = {},
  ) {
    this.current = checkVersion(subject, options.version ?? 1);
    if (this.current > 1 && !options.migrate) throw new TypeError(`${subject} has version ${this.current}, so it needs migrate(version, old)`);
    if (this.current === 1 && options.revert) throw new TypeError(`${subject} has revert(), so it needs a version of at least 2`);
  }

  /** Encodes a value as the previous version. `read` decodes and migrates that. */
  revert<E>(value: T, encode: (old: T) => E, read: (encoded: E) => T): E {
    const encoded = encode(this.options.revert?.(value) as T);
    checkReadsBack(value, read(encoded), `revert() of ${this.subject} loses data: keep it in the previous version, or remove revert()`);
    return encoded;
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

  /** The codec, with the version before its bytes. Unless it `isLenient`, a write must read back the same. */
  around(plain: Codec<T>, isLenient = false): ValueCodec<T> {
    const codec = isLenient ? plain : checked(plain);
    const needsPrevious = this.options.revert !== undefined;
    function join(version: number, content: Stored): Stored {
      if (version > 1) return withVersion(version, content);
      if (splitVersion(content)) throw new TypeError('value cannot be stored: its bytes begin with funk:v, which marks a version');
      return typeof content === 'string' ? content : Buffer.from(content);
    }
    const decode = (stored: Stored) => {
      const { version, content } = split(stored);
      return this.read(version, () => (version < this.current ? decodeOlder : decodeFields)(plain, copyOf(content)));
    };
    const encode = (value: T, previous?: Stored | null) => {
      const before = previous === undefined || previous === null ? undefined : split(previous);
      if (before?.version === this.current) return join(this.current, keepUnknownFields(plain, before.content, value, codec.encode(value)));
      // The proxy lets no version fall, so only other values are reverted.
      return needsPrevious ? this.revert(value, (old) => join(this.current - 1, plain.encode(old)), decode) : join(this.current, codec.encode(value));
    };
    return { encode, decode, plain, needsPrevious };
  }
}
