import { WrongCaller, type Posted } from './caller.js';
import { json, type Codec } from './codecs.js';
import { DurableLog, DurableMap, LogReader, MapReader } from './collections.js';
import { checkName, escape, type Stored } from './protocol.js';
import type { Session } from './session.js';

/** After a number of seconds, or at a time. */
export type When = { after: number } | { at: Date };

function time(when: When): string {
  const [name, seconds] = 'at' in when ? ['at', when.at.getTime() / 1000] : ['after', when.after];
  if (!Number.isFinite(seconds)) throw new TypeError('give the time as { after: SECONDS } or { at: DATE }');
  return `${name}=${seconds}`;
}

const toDate = (seconds: Stored | null) => (seconds === null ? undefined : new Date(Math.round(Number(seconds) * 1000)));
const toValue = <T>(stored: Stored | null) => (stored === null ? undefined : json.decode<T>(stored));

/** Reads of what is durable. They do not wait for the lock, and each may see a later commit than the one before. */
export interface Snapshot<T> {
  get(): Promise<T | undefined>;
  map<V>(name: string, codec?: Codec<V>): MapReader<V>;
  log<V>(name: string, codec?: Codec<V>): LogReader<V>;
}

/**
 * All that one key holds; `T` is the type of its value.
 *
 * The first read locks the key. Writes are buffered, so they return nothing, and later reads see them. All commit together, before
 * the client gets the response.
 */
export class Entity<T = unknown> {
  readonly #session: Session;
  readonly #caller: string | undefined;

  constructor(
    session: Session,
    readonly key: string,
    /** Changes when the key changes its owner. */
    readonly epoch: string,
    /** The timer that is due, on the path of `--timer`. */
    readonly timerName?: string,
    /** The job to run, on the path of `--job`. */
    readonly jobName?: string,
    caller?: string,
  ) {
    this.#session = session;
    this.#caller = caller;
  }

  /** Fails the request with 403 unless the proxy itself has posted it. Begin the handlers of `--timer`, `--inbox` and `--job` with it. */
  requireCaller(expected: Posted): void {
    if (this.#caller !== expected) throw new WrongCaller(expected);
  }

  /** A copy of the value. To store a change of it, call `set`. */
  get(): Promise<T | undefined> {
    return this.#session.withValue(toValue<T>);
  }

  set(value: T): void {
    this.#session.setValue(json.encode(value));
  }

  /** Stores and returns the result of `change`, which must be synchronous. */
  update(change: (value: T | undefined) => T): Promise<T> {
    return this.#session.withValue((stored) => {
      const value = change(toValue(stored));
      this.set(value);
      return value;
    });
  }

  /** Deletes the value, the collections, the timers and the jobs. */
  delete(): void {
    this.#session.deleteAll();
  }

  map<V>(name: string, codec: Codec<V> = json): DurableMap<V> {
    return new DurableMap(this.#session, `/maps/${checkName(name)}`, codec);
  }

  log<V>(name: string, codec: Codec<V> = json): DurableLog<V> {
    return new DurableLog(this.#session, `/logs/${checkName(name)}`, codec);
  }

  get snapshot(): Snapshot<T> {
    return {
      get: () => this.#session.read('/snapshot').then(toValue<T>),
      map: (name, codec = json) => new MapReader(this.#session, `/snapshot/maps/${checkName(name)}`, codec),
      log: (name, codec = json) => new LogReader(this.#session, `/snapshot/logs/${checkName(name)}`, codec),
    };
  }

  /** Sends JSON to the path of `--inbox` for another key, where it takes effect once. `after` is in seconds. */
  send(key: string, message: unknown, { after = 0 } = {}): void {
    this.#session.write('POST', `/send?key=${escape(key)}&${time({ after })}`, json.encode(message));
  }

  /** Sets or moves a timer. */
  setTimer(name: string, when: When): void {
    this.#session.write('PUT', `/timers/${checkName(name)}?${time(when)}`);
  }

  async timer(name: string): Promise<Date | undefined> {
    return toDate(await this.#session.read(`/timers/${checkName(name)}`));
  }

  cancelTimer(name: string): void {
    this.#session.write('DELETE', `/timers/${checkName(name)}`);
  }

  /** Sets the time at which the entity is deleted. */
  setExpiry(when: When): void {
    this.#session.write('PUT', `/expiry?${time(when)}`);
  }

  async expiry(): Promise<Date | undefined> {
    return toDate(await this.#session.read('/expiry'));
  }

  cancelExpiry(): void {
    this.#session.write('DELETE', '/expiry');
  }

  /** Starts a job, or starts it anew. Store its input in the same transaction. */
  startJob(name: string): void {
    this.#session.write('PUT', `/jobs/${checkName(name)}`);
  }

  async hasJob(name: string): Promise<boolean> {
    return (await this.#session.read(`/jobs/${checkName(name)}`)) !== null;
  }

  cancelJob(name: string): void {
    this.#session.write('DELETE', `/jobs/${checkName(name)}`);
  }

  /** Replaces the body of a 2xx response with a log as server-sent events: from its start, or from its `last` entries. */
  follow(name: string, { last }: { last?: number } = {}): void {
    this.#session.checkOpen();
    if (this.#session.kind === 'outside') throw new TypeError('follow() needs a response; call it on the entity of a request');
    this.#session.headers['funk-follow'] = checkName(name);
    if (last !== undefined) this.#session.headers['funk-follow-last'] = String(last);
  }

  /** Makes the changes so far durable, and unlocks the key. Not for timers and messages, which have one transaction. */
  commit(): Promise<void> {
    return this.#session.end('commit');
  }

  /** Discards the changes since the last commit, and unlocks the key. */
  rollback(): Promise<void> {
    return this.#session.end('rollback');
  }
}
