import { WrongCaller, type Posted } from './caller.js';
import { call, type CallOptions } from './calls.js';
import { json, type Codec } from './codecs.js';
import { DurableLog, DurableMap, LogReader, MapReader } from './collections.js';
import { DEFAULT_KIND, untyped, type Definition } from './definition.js';
import { reading } from './failures.js';
import { reportIfIgnored } from './ignored.js';
import { keyText, type Key } from './keys.js';
import type { Kind } from './kind.js';
import { encodeMessage, type Message } from './messages.js';
import { address, bodyOf, checkName, checkNewName, query, type Body, type Stored } from './protocol.js';
import { checked } from './readback.js';
import type { Session } from './session.js';
import { withTrace } from './spans.js';
import { escapeTerm, unescapeBytes, type Term } from './terms.js';
import type { ValueCodec } from './versions.js';

/** After a number of seconds, or at a time. */
export type When = { after: number } | { at: Date };

/** At an interval in seconds, or at the times of a cron expression. `zone` is a name such as `Europe/Berlin`, and `UTC` by default. */
export type Repeat = { every: number } | { cron: string; zone?: string | undefined };

/** When a job or a step that fails is retried. */
export interface RetryPolicy {
  /** After so many without progress, it fails for good. Without it there is no limit. */
  attempts?: number | undefined;
  /** The first delay in seconds, which then doubles: 0.1 by default. */
  backoff?: number | undefined;
  /** The longest delay in seconds: 300 by default. */
  maxBackoff?: number | undefined;
}

/** A signal or an event that was accepted, but that its job has not read. */
export interface UnreadSignal<S = unknown> {
  /** The name of the job, with its suffix. */
  readonly job: string;
  /** The name of the signal or the event. */
  readonly name: string;
  /** What was sent. It is decoded when it is read. */
  readonly value: S;
}

export function time(when: When): string {
  const [name, seconds] = typeof when !== 'object' ? [] : 'at' in when ? ['at', when.at.getTime() / 1000] : ['after', when.after];
  if (!Number.isFinite(seconds)) throw new TypeError('give the time as { after: SECONDS } or { at: DATE }');
  return `${name}=${seconds}`;
}

export function repetition(repeat: Repeat): string {
  const { every, cron, zone, ...others } = { ...repeat } as { every?: number; cron?: string; zone?: string };
  const isValid = cron === undefined ? Number.isFinite(every) && zone === undefined : typeof cron === 'string' && every === undefined;
  if (!isValid || Object.keys(others).length > 0) throw new TypeError('give the times as { every: SECONDS } or { cron: EXPRESSION, zone: ZONE }');
  return query({ every, cron, zone });
}

export function retries(policy?: RetryPolicy): string {
  const { attempts, backoff, maxBackoff, ...others } = { ...policy };
  for (const other of Object.keys(others)) throw new TypeError(`a policy for retries has no ${other}; use attempts, backoff and maxBackoff`);
  return query({ attempts, backoff, max_backoff: maxBackoff });
}

const toDate = (seconds: Stored | null) => (seconds === null ? undefined : new Date(Math.round(Number(seconds) * 1000)));

export type Origin = Pick<Entity, 'kind' | 'key' | 'epoch' | 'timerName' | 'jobName' | 'jobFailure' | 'traceparent'> & { caller?: string; attempt?: string | undefined; planned?: string | undefined };

/** Reads of what is durable. They do not wait for the lock, and each may see a later commit than the one before. */
export interface Snapshot<T> {
  /** The durable value, or `undefined`. */
  get(): Promise<T | undefined>;
  /** The durable rows of a map. */
  map<V>(name: string, codec?: Codec<V>): MapReader<V>;
  /** The durable entries of a log. */
  log<V>(name: string, codec?: Codec<V>): LogReader<V>;
}

/**
 * All that one key holds; `T` is the type of its value.
 *
 * The first read locks the key. Writes are buffered, so they return nothing, and later reads see them. All commit together, before
 * the client gets the response.
 *
 * The names of maps, logs, timers and jobs are visible ASCII without `/` and `?`. The items of a map are any strings.
 */
export class Entity<T = unknown> {
  /** The name of its kind: `proxy`, unless its route has `kind=`. */
  readonly kind: string;
  /** Names the entity within its kind. */
  readonly key: string;
  /** Changes when the key changes its owner. */
  readonly epoch: string;
  /** The timer that is due, in the handler of a timer. */
  readonly timerName?: string | undefined;
  /** In the handler of a repeating timer: the time that it fires for, in every attempt. After downtime that is the first that it missed. */
  readonly plannedTime?: Date | undefined;
  /** The job to run, in the handler of a job. */
  readonly jobName?: string | undefined;
  /** Why that job has failed for good, if it has. The handler must then compensate, and not run the job. */
  readonly jobFailure?: string | undefined;
  /** The W3C trace context of the request. A timer, message or job of a `Kind` has that of the request that caused it. */
  readonly traceparent?: string | undefined;
  readonly #session: Session;
  readonly #caller: string | undefined;
  readonly #attempt: string | undefined;
  /** Set in the handlers of a `Kind`. */
  readonly #definition: Definition<T> | undefined;
  readonly #codec: ValueCodec<T>;

  /** @internal */
  constructor(session: Session, origin: Origin, definition?: Definition<T>) {
    this.kind = origin.kind;
    this.key = origin.key;
    this.epoch = origin.epoch;
    this.timerName = origin.timerName;
    this.plannedTime = toDate(origin.planned ?? null);
    this.jobName = origin.jobName;
    this.jobFailure = origin.jobFailure;
    this.traceparent = origin.traceparent;
    this.#session = session;
    session.entity = origin;
    this.#caller = origin.caller;
    this.#attempt = origin.attempt;
    this.#definition = definition;
    this.#codec = definition?.codec ?? (untyped as ValueCodec<T>);
    // In the session, so that it also covers a value that middleware without the kind sets.
    if (definition?.indexes.size) {
      session.deriveTerms = (stored, previous) => {
        this.#requireAttached(definition);
        return definition.deriveTerms(stored, previous);
      };
    }
  }

  /** Which attempt of its timer, message or job this is, from 1. A job counts anew after a wait or a new result. Anywhere else it is 1. */
  get attempt(): number {
    return Number(this.#attempt ?? 1);
  }

  /** Aborts when a job is cancelled, moves or begins to wait, or the program gets SIGTERM or SIGINT during it; and when the proxy gives a request up. */
  get signal(): AbortSignal {
    return this.#session.controller.signal;
  }

  /** Fails the request with 403 unless the proxy itself has posted it. Begin the handlers of `--timer`, `--inbox` and `--job` with it. */
  requireCaller(expected: Posted): void {
    if (this.#caller !== expected) throw new WrongCaller(expected);
  }

  /** A copy of the value, or `undefined` if there is none. If you change it, pass it to `set`, or the commit fails. */
  get(): Promise<T | undefined> {
    return this.#session.withValue((stored) => (stored === null ? undefined : this.#session.handOut('', stored, this.#decode(stored) as T, this.#codec.plain)));
  }

  /** Replaces the value. Throws a `TypeError` if its codec cannot store it. If you change it afterwards, set it again, or the commit fails. */
  set(value: T): void {
    const [session, codec] = [this.#session, this.#codec];
    const previous = session.copies.storedAt('');
    const encoded = codec.encode(value, previous);
    session.noteWrite('', encoded, value, codec.plain, codec.needsPrevious);
    if (!codec.needsPrevious) return void session.setValue(encoded);
    // From its bytes, because the program may change the value before the stored one has been read.
    const replacing = session.replaceValue((stored) => codec.encode(codec.decode(encoded), stored));
    if (replacing) void reportIfIgnored(replacing);
  }

  #store(value: T, stored: Stored): Stored {
    this.#session.setValue(stored);
    this.#session.copies.noteWrite('', stored, value);
    return stored;
  }

  /** Stores and returns the result of `change`, which must be synchronous. */
  update(change: (value: T | undefined) => T): Promise<T> {
    const updated = this.#session.update((stored) => {
      const value = change(this.#decode(stored));
      return this.#session.handOut('', this.#store(value, this.#codec.encode(value, stored)), value, this.#codec.plain);
    });
    return reportIfIgnored(updated);
  }

  /** Deletes the value, the collections, the terms, the timers and the jobs. */
  delete(): void {
    this.#session.deleteAll();
  }

  /** The ordered map of this name, which is empty until it gets a row. */
  map<V>(name: string, codec: Codec<V> = json): DurableMap<V> {
    return new DurableMap(this.#session, `/maps/${checkName(name)}`, codec, this.#definition !== undefined);
  }

  /** The log of this name, which is empty until it gets an entry. */
  log<V>(name: string, codec: Codec<V> = json): DurableLog<V> {
    return new DurableLog(`/logs/${checkName(name)}`, this.#source(name, codec), this.#definition !== undefined);
  }

  /** Adds a term to an index that has no function. It stays until it is removed, or the entity is deleted. */
  addTerm(index: string, term: Term): void {
    this.#session.write('PUT', `${this.#undeclared(index)}/${escapeTerm(term)}`);
  }

  /** Removes a term that `addTerm` has added. */
  removeTerm(index: string, term: Term): void {
    this.#session.write('DELETE', `${this.#undeclared(index)}/${escapeTerm(term)}`);
  }

  /** Removes all the entity's terms from an index that has no function. */
  clearTerms(index: string): void {
    this.#session.write('DELETE', this.#undeclared(index));
  }

  /** The entity's terms in an index, encoded. */
  async terms(index: string): Promise<Uint8Array[]> {
    return json.decode<{ terms: string[] }>((await this.#session.read(`/indexes/${checkName(index)}`)) ?? '').terms.map(unescapeBytes);
  }

  /** Reads of what is durable. On a route without `state=inline` they wait for no lock. */
  get snapshot(): Snapshot<T> {
    return {
      get: () => this.#session.read('/snapshot').then((stored) => this.#decode(stored)),
      map: (name, codec = json) => new MapReader(this.#session, `/snapshot/maps/${checkName(name)}`, codec),
      log: (name, codec = json) => new LogReader(`/snapshot/logs/${checkName(name)}`, this.#source(name, codec)),
    };
  }

  /** Sends a message with this transaction. It takes effect once, in its kind's handler for that type. `after` is in seconds. */
  send<U>(kind: Kind<U>, key: Key, message: Message, options?: { after?: number }): void;
  /** Sends JSON to the path of `--inbox` for another key, where it takes effect once. `kind` is `proxy` by default. */
  send(key: Key, message: unknown, options?: { after?: number; kind?: string }): void;
  send(first: Kind | Key, ...rest: unknown[]): void {
    const hasKind = typeof first === 'object' && first !== null;
    const [key, message, options = {}] = (hasKind ? rest : [first, ...rest]) as [Key, Message, { after?: number; kind?: string }?];
    if (hasKind) this.#requireHandler(first.definition, 'message', message?.type);
    const receiver = hasKind ? address(first.name, first.definition.checkKey(key)) : address(options.kind ?? DEFAULT_KIND, keyText(key));
    const notify = hasKind && this.#definition?.findHandler('rejection', message.type) ? '&notify=true' : '';
    if (notify) this.#requireAttached(this.#definition);
    this.#session.write('POST', withTrace(`/send?${receiver}&${time({ after: options.after ?? 0 })}${notify}`), hasKind ? encodeMessage(message) : json.encode(message));
  }

  /** Calls another entity: see {@link Kind.call}. Its changes commit by themselves, whatever becomes of this transaction. */
  call<U, Reply>(kind: Kind<U>, key: Key, message: Message<unknown, Reply>, options?: CallOptions): Promise<Reply> {
    const run = async () => {
      this.#requireHandler(kind.definition, 'message', message?.type);
      return call(this.#session, kind.name, kind.definition.checkKey(key), message, options);
    };
    return reportIfIgnored(run());
  }

  /** Sets or moves a timer. */
  setTimer(name: string, when: When): void {
    this.#requireHandler(this.#definition, 'timer', checkNewName(name));
    this.#session.write('PUT', withTrace(`/timers/${checkName(name)}?${time(when)}`));
  }

  /** Sets a timer that fires until it is cancelled or replaced, and only once after downtime. Setting it again in the same way changes nothing. */
  setRepeatingTimer(name: string, repeat: Repeat): void {
    this.#requireHandler(this.#definition, 'timer', checkNewName(name));
    this.#session.write('PUT', `/timers/${name}?${repetition(repeat)}`);
  }

  /** When a timer fires next, or `undefined` if it is not set. */
  async timer(name: string): Promise<Date | undefined> {
    return toDate(await this.#session.read(`/timers/${checkName(name)}`));
  }

  /** Cancels a timer, if it is set. */
  cancelTimer(name: string): void {
    this.#session.write('DELETE', `/timers/${checkName(name)}`);
  }

  /** Sets the time at which the entity is deleted. Its jobs are then aborted, and the deletion waits for kept jobs and unread signals. */
  setExpiry(when: When): void {
    this.#session.write('PUT', `/expiry?${time(when)}`);
  }

  /** When the entity is deleted, or `undefined` if it does not expire. */
  async expiry(): Promise<Date | undefined> {
    return toDate(await this.#session.read('/expiry'));
  }

  /** Keeps the entity from expiring. */
  cancelExpiry(): void {
    this.#session.write('DELETE', '/expiry');
  }

  /**
   * Starts a job, or starts it anew. Store its input in the same transaction.
   *
   * If the job is running, `onJobFailed` first compensates for it. If it is kept, the transaction fails. Call `cancelJob` first to discard either.
   * A job that starts itself anew is not compensated, and keeps its unread signals.
   */
  startJob(name: string, policy?: RetryPolicy): void {
    this.#startJob(name, this.#definition?.onJobFailed && 'compensate=true', policy);
  }

  /** Starts a job unless it is running or kept. */
  ensureJob(name: string, policy?: RetryPolicy): void {
    this.#startJob(name, 'replace=false', policy);
  }

  #startJob(name: string, ifRunning: string | undefined, policy: RetryPolicy | undefined): void {
    const parameters = [ifRunning, retries(policy)].filter(Boolean).join('&');
    this.#requireHandler(this.#definition, 'job', checkNewName(name));
    this.#session.write('PUT', withTrace(`/jobs/${name}${parameters && `?${parameters}`}`));
  }

  /**
   * Sends a job a signal with this transaction, for its `waitFor(name)`. One that comes before the wait is kept.
   *
   * Returns `false`, and sends nothing, if the wait has timed out or has a signal already, or if the job has ended or failed for good.
   * If nothing has awaited that `false`, the commit fails.
   *
   * `true` does not promise that the job reads it: see {@link Kind.onUnread}.
   */
  signalJob<S>(job: string, name: string, value: S, codec: Codec<S> = json): Promise<boolean> {
    const path = `/jobs/${checkName(job)}/signals/${checkNewName(name)}${this.#ifUnread()}`;
    return this.#session.offer('PUT', path, checked(codec).encode(value), `the job "${job}" has not accepted the signal "${name}"`);
  }

  /** Sends a job one of the values that it takes in order, with `nextEvent(name)`. Returns `false`, like `signalJob`, if it has ended or failed for good. */
  sendEvent<S>(job: string, name: string, value: S, codec: Codec<S> = json): Promise<boolean> {
    const path = `/jobs/${checkName(job)}/events/${checkNewName(name)}${this.#ifUnread()}`;
    return this.#session.offer('POST', path, checked(codec).encode(value), `the job "${job}" has not accepted the event "${name}"`);
  }

  /** The query that tells the proxy what to do with a signal that its job does not read. */
  #ifUnread(): string {
    const definition = this.#definition;
    if (!definition?.onUnread && !definition?.hasStrictJobs) return '';
    if (!definition.onUnread) return '?unread=report';
    this.#requireAttached(definition);
    return '?unread=hand_back';
  }

  /**
   * Removes and returns the signals and events that jobs of this name had not consumed when they ended or were replaced.
   *
   * A job's own transaction also gets those that wait for it. It returns at most 1,000, so repeat it until it returns none.
   */
  async takeUnreadSignals<S>(job: string, codec: Codec<S> = json): Promise<{ name: string; value: S }[]> {
    const reply = await this.#session.writeNow('POST', `/jobs/${checkName(job)}/unread`, '');
    const { signals } = json.decode<{ signals: (Body & { name: string })[] }>(bodyOf(reply));
    return signals.map((signal) => ({ name: signal.name, value: reading(() => codec.decode(bodyOf(signal))) }));
  }

  /** Cancels a job, and has `onJobFailed` compensate for it. Nothing happens if it has ended or failed already. */
  abortJob(name: string, reason: string): void {
    this.#session.write('POST', `/jobs/${checkName(name)}/abort`, Buffer.from(reason?.trim() || 'it was aborted'));
  }

  /**
   * Continues a job that has failed for good and was kept. It repeats no stored step, and its steps keep their ids.
   *
   * Returns `false` if there is no such job.
   */
  resumeJob(name: string): Promise<boolean> {
    this.#requireHandler(this.#definition, 'job', checkName(name));
    return reportIfIgnored(this.#session.writeNow('POST', `/jobs/${name}/resume`, '').then(({ status }) => status === 204));
  }

  /** Whether a job has been started and has not ended. */
  async hasJob(name: string): Promise<boolean> {
    return (await this.#session.read(`/jobs/${checkName(name)}`)) !== null;
  }

  /** Discards a job with its steps, also a kept one, without compensation. `abortJob` also runs `onJobFailed`. */
  cancelJob(name: string): void {
    this.#session.write('DELETE', `/jobs/${checkName(name)}`);
  }

  /**
   * Replaces the body of a 2xx response with a log as server-sent events: from its start, or from its `last` entries.
   *
   * The client gets no entry with an index below `notBefore`. The stream ends with the entity, or after `maxAge` seconds, which is
   * under a minute by default. The client then reconnects, and is authorised again.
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
    return reportIfIgnored(this.#session.end('commit'));
  }

  /** Discards the changes since the last commit, and unlocks the key. */
  rollback(): Promise<void> {
    return reportIfIgnored(this.#session.end('rollback'));
  }

  #decode(stored: Stored | null): T | undefined {
    return stored === null ? undefined : reading(() => this.#codec.decode(stored));
  }

  /** The path of an index whose terms the program sets one by one. */
  #undeclared(index: string): string {
    if (this.#definition?.indexes.has(index)) throw new TypeError(`the terms of the index ${index} come from the value; change that with set()`);
    return `/indexes/${checkName(index)}`;
  }

  #source<V>(log: string, codec: Codec<V>) {
    return { session: this.#session, kind: this.kind, key: this.key, log, codec };
  }

  /** Work without a handler would fail, and be retried, without end. */
  #requireHandler<U>(definition: Definition<U> | undefined, work: Posted, name: string): void {
    definition?.handler(work, name);
    this.#requireAttached(definition);
  }

  #requireAttached<U>(definition: Definition<U> | undefined): void {
    // A transaction may run in a process without a server.
    if (definition?.isAttached === false && this.#session.kind === 'request') {
      throw new TypeError(`no server runs the handlers of the kind ${definition.name}; pass it to attach(server, kinds) or attachFetch(kinds)`);
    }
  }
}
