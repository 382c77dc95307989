import { WrongCaller, type Posted } from './caller.js';
import { call, wait, type CallOptions, type WaitOptions } from './calls.js';
import { json, type Codec } from './codecs.js';
import { DurableLog, DurableMap, LogReader, MapReader } from './collections.js';
import { DEFAULT_KIND, untyped, type Definition } from './definition.js';
import { logIfIgnored } from './ignored.js';
import type { Kind } from './kind.js';
import { encodeMessage, type Message } from './messages.js';
import { address, checkName, type Stored } from './protocol.js';
import { checked } from './readback.js';
import type { Session } from './session.js';

/** After a number of seconds, or at a time. */
export type When = { after: number } | { at: Date };

function time(when: When): string {
  const [name, seconds] = typeof when !== 'object' ? [] : 'at' in when ? ['at', when.at.getTime() / 1000] : ['after', when.after];
  if (!Number.isFinite(seconds)) throw new TypeError('give the time as { after: SECONDS } or { at: DATE }');
  return `${name}=${seconds}`;
}

const toDate = (seconds: Stored | null) => (seconds === null ? undefined : new Date(Math.round(Number(seconds) * 1000)));

type Origin = Pick<Entity, 'kind' | 'key' | 'epoch' | 'timerName' | 'jobName' | 'traceparent'> & { caller?: string };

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
  /** The name of its kind: `proxy`, unless its route has `kind=`. */
  readonly kind: string;
  readonly key: string;
  /** Changes when the key changes its owner. */
  readonly epoch: string;
  /** The timer that is due, in the handler of a timer. */
  readonly timerName?: string | undefined;
  /** The job to run, in the handler of a job. */
  readonly jobName?: string | undefined;
  /** The W3C trace context of the request. A timer, message or job of a `Kind` has that of the request that caused it. */
  readonly traceparent?: string | undefined;
  readonly #session: Session;
  readonly #caller: string | undefined;
  /** Set in the handlers of a `Kind`. */
  readonly #definition: Definition<T> | undefined;
  readonly #codec: Codec<T>;

  /** @internal */
  constructor(session: Session, origin: Origin, definition?: Definition<T>) {
    this.kind = origin.kind;
    this.key = origin.key;
    this.epoch = origin.epoch;
    this.timerName = origin.timerName;
    this.jobName = origin.jobName;
    this.traceparent = origin.traceparent;
    this.#session = session;
    this.#caller = origin.caller;
    this.#definition = definition;
    this.#codec = definition?.codec ?? (untyped as Codec<T>);
  }

  /** Aborts when a job is cancelled or moves, or the program gets SIGTERM or SIGINT during it; and when the proxy gives a request up. */
  get signal(): AbortSignal {
    return this.#session.controller.signal;
  }

  /** Fails the request with 403 unless the proxy itself has posted it. Begin the handlers of `--timer`, `--inbox` and `--job` with it. */
  requireCaller(expected: Posted): void {
    if (this.#caller !== expected) throw new WrongCaller(expected);
  }

  /** A copy of the value. To store a change of it, call `set`. */
  get(): Promise<T | undefined> {
    return this.#session.withValue((stored) => this.#decode(stored));
  }

  set(value: T): void {
    this.#session.setValue(this.#codec.encode(value));
  }

  /** Stores and returns the result of `change`, which must be synchronous. */
  update(change: (value: T | undefined) => T): Promise<T> {
    const updated = this.#session.update((stored) => {
      const value = change(this.#decode(stored));
      this.set(value);
      return value;
    });
    return logIfIgnored(updated);
  }

  /** Deletes the value, the collections, the timers and the jobs. */
  delete(): void {
    this.#session.deleteAll();
  }

  map<V>(name: string, codec: Codec<V> = json): DurableMap<V> {
    return new DurableMap(this.#session, `/maps/${checkName(name)}`, this.#definition ? checked(codec) : codec);
  }

  log<V>(name: string, codec: Codec<V> = json): DurableLog<V> {
    return new DurableLog(this.#session, `/logs/${checkName(name)}`, this.#definition ? checked(codec) : codec, this.#waiter(name, codec));
  }

  get snapshot(): Snapshot<T> {
    return {
      get: () => this.#session.read('/snapshot').then((stored) => this.#decode(stored)),
      map: (name, codec = json) => new MapReader(this.#session, `/snapshot/maps/${checkName(name)}`, codec),
      log: (name, codec = json) => new LogReader(this.#session, `/snapshot/logs/${checkName(name)}`, codec, this.#waiter(name, codec)),
    };
  }

  /** Sends a message with this transaction. It takes effect once, in its kind's handler for that type. `after` is in seconds. */
  send<U>(kind: Kind<U>, key: string, message: Message, options?: { after?: number }): void;
  /** Sends JSON to the path of `--inbox` for another key, where it takes effect once. `kind` is `proxy` by default. */
  send(key: string, message: unknown, options?: { after?: number; kind?: string }): void;
  send(first: Kind | string, ...rest: unknown[]): void {
    const hasKind = typeof first === 'object' && first !== null;
    const [key, message, options = {}] = (hasKind ? rest : [first, ...rest]) as [string, Message, { after?: number; kind?: string }?];
    if (hasKind) this.#requireHandler(first.definition, 'message', message?.type);
    const receiver = address(hasKind ? first.name : (options.kind ?? DEFAULT_KIND), key);
    this.#session.write('POST', `/send?${receiver}&${time({ after: options.after ?? 0 })}`, hasKind ? encodeMessage(message) : json.encode(message));
  }

  /** Calls another entity: see `Kind.call`. Its changes commit by themselves, whatever becomes of this transaction. */
  async call<U, Reply>(kind: Kind<U>, key: string, message: Message<unknown, Reply>, options?: CallOptions): Promise<Reply> {
    this.#requireHandler(kind.definition, 'message', message?.type);
    return call(this.#session, kind.name, key, message, options);
  }

  /** Sets or moves a timer. */
  setTimer(name: string, when: When): void {
    this.#requireHandler(this.#definition, 'timer', checkName(name));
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
    this.#requireHandler(this.#definition, 'job', checkName(name));
    this.#session.write('PUT', `/jobs/${checkName(name)}`);
  }

  async hasJob(name: string): Promise<boolean> {
    return (await this.#session.read(`/jobs/${checkName(name)}`)) !== null;
  }

  cancelJob(name: string): void {
    this.#session.write('DELETE', `/jobs/${checkName(name)}`);
  }

  /**
   * Replaces the body of a 2xx response with a log as server-sent events: from its start, or from its `last` entries.
   *
   * The client gets no entry with an index below `notBefore`. The stream ends with the entity, or after `maxAge` seconds. The client
   * then reconnects, and is authorised again.
   */
  follow(name: string, { last, notBefore, maxAge }: { last?: number; notBefore?: number; maxAge?: number } = {}): void {
    this.#session.checkOpen();
    if (this.#session.kind === 'outside') throw new TypeError('follow() needs a response; call it on the entity of a request');
    this.#session.headers['funk-follow'] = checkName(name);
    if (last !== undefined) this.#session.headers['funk-follow-last'] = String(last);
    if (notBefore !== undefined) this.#session.headers['funk-follow-not-before'] = String(notBefore);
    if (maxAge !== undefined) this.#session.headers['funk-follow-max-age'] = String(maxAge);
  }

  /** Runs `callback` once this transaction is durable, as for a broadcast. It runs at most once: a crash may prevent it. Its errors are logged. */
  afterCommit(callback: () => unknown): void {
    this.#session.afterCommit(callback);
  }

  /** Makes the changes so far durable, and unlocks the key. Not for timers and messages, which have one transaction. */
  commit(): Promise<void> {
    return logIfIgnored(this.#session.end('commit'));
  }

  /** Discards the changes since the last commit, and unlocks the key. */
  rollback(): Promise<void> {
    return logIfIgnored(this.#session.end('rollback'));
  }

  #decode(stored: Stored | null): T | undefined {
    return stored === null ? undefined : this.#codec.decode(stored);
  }

  #waiter<V>(log: string, codec: Codec<V>) {
    return async (options: WaitOptions) => {
      const session = this.#session;
      if (session.isLocked && !session.isClosed) throw new TypeError('the log cannot grow while this transaction has the lock; await commit() first');
      return wait(session, this.kind, this.key, log, codec, { signal: this.signal, ...options });
    };
  }

  /** Work without a handler would fail, and be retried, without end. */
  #requireHandler<U>(definition: Definition<U> | undefined, work: Posted, name: string): void {
    definition?.handler(work, name);
    // A transaction may run in a process without a server.
    if (definition?.isAttached === false && this.#session.kind === 'request') {
      throw new TypeError(`no server runs the handlers of the kind ${definition.name}; pass it to attach(server, kinds)`);
    }
  }
}
