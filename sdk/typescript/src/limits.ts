// Limits for steps across the cluster (docs/building/step-limits.md).
import { isKey, type Key } from './keys.js';
import { query } from './protocol.js';

const MAX_KEY_BYTES = 128;
const MAX_CONCURRENCY = 10_000;
const MAX_RATE_COUNT = 1_000_000;
const MIN_PERIOD_SECONDS = 0.01;
const MAX_PERIOD_SECONDS = 31 * 86_400;

/** The numbers of a limit. Each is optional. */
export interface LimitOptions {
  /** How many tries run at once: from 1 to 10,000. */
  concurrency?: number | undefined;
  /** How many tries of one key run at once: from 1 to 10,000. */
  perKey?: number | undefined;
  /** At most `count` tries begin in any period of so many `seconds`: up to 1,000,000, in 0.01 s to 31 days. */
  rate?: readonly [count: number, seconds: number] | undefined;
}

function whole(what: string, number: number, max: number): number {
  if (Number.isInteger(number) && number >= 1 && number <= max) return number;
  throw new TypeError(`${what} must be a whole number from 1 to ${max}, not the ${typeof number} ${String(number)}`);
}

function rateParameters(rate: NonNullable<LimitOptions['rate']>): { rate: number; period: number } {
  if (!Array.isArray(rate) || rate.length !== 2) throw new TypeError('the rate of a limit must be a count and a period in seconds, such as [100, 60]');
  const [count, period] = rate;
  if (typeof period === 'number' && period >= MIN_PERIOD_SECONDS && period <= MAX_PERIOD_SECONDS) return { rate: whole('the count of a rate', count, MAX_RATE_COUNT), period };
  throw new TypeError(`the period of a rate must be a number of seconds from ${MIN_PERIOD_SECONDS} to ${MAX_PERIOD_SECONDS} (31 days), not ${String(period)}`);
}

function bytesOf(key: Key | Uint8Array): Buffer {
  if (key instanceof Uint8Array) return Buffer.from(key);
  if (isKey(key)) return Buffer.from(String(key));
  throw new TypeError(`the key of a limit must be a string, a number, a bigint or bytes, not ${typeof key}`);
}

/**
 * Bounds the tries of all steps in the cluster that name it: `job.step('send', send, { limit: mail.key(tenant) })`.
 *
 * Limits with the same name are one limit.
 */
export class Limit {
  #numbers: string;
  #key = '';

  /** Throws a `TypeError` for an invalid name or number. */
  constructor(
    /** The name by which `funk state limits` shows it: 1 to 64 of `A-Z`, `a-z`, `0-9`, `_`, `.` and `-`. */
    readonly name: string,
    options: LimitOptions = {},
  ) {
    if (typeof name !== 'string' || !/^[\w.-]{1,64}$/.test(name)) throw new TypeError(`the name of a limit must be 1 to 64 of A-Z, a-z, 0-9, "_", "." and "-", not ${JSON.stringify(name)}`);
    if (typeof options !== 'object') throw new TypeError('the numbers of a limit are an object, such as { concurrency: 10 }');
    const { concurrency, perKey, rate, ...others } = options;
    for (const other of Object.keys(others)) throw new TypeError(`a limit has no ${other}; use concurrency, perKey and rate`);
    this.#numbers = query({
      concurrency: concurrency === undefined ? undefined : whole('the concurrency of a limit', concurrency, MAX_CONCURRENCY),
      per_key: perKey === undefined ? undefined : whole('the perKey of a limit', perKey, MAX_CONCURRENCY),
      ...(rate === undefined ? {} : rateParameters(rate)),
    });
  }

  /**
   * The same limit for the steps of one key, such as a tenant. Keys take turns, and steps without a key share one.
   *
   * A number counts as its text. Throws a `TypeError` for a key of more than 128 bytes.
   */
  key(key: Key | Uint8Array): Limit {
    const bytes = bytesOf(key);
    if (bytes.length > MAX_KEY_BYTES) throw new TypeError(`the key of a limit has at most ${MAX_KEY_BYTES} bytes, but this one has ${bytes.length}; use a digest`);
    const keyed = new Limit(this.name);
    keyed.#numbers = this.#numbers;
    keyed.#key = `key=${bytes.toString('hex').replace(/../g, '%$&')}`;
    return keyed;
  }

  /** @internal Its parameters in the request that begins a step. */
  get parameters(): string {
    return [`limit=${this.name}`, this.#key, this.#numbers].filter(Boolean).join('&');
  }
}
