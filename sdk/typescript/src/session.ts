import { running } from './calls.js';
import { Controller } from './cancellation.js';
import { PlatformError } from './error.js';
import { bodyOf, changesHeader, isV2, never, operation, request, requireV2, run, sendStep, type Method, type Reply, type SendBatch, type Stored } from './protocol.js';

/** Far more than a transaction may have. It only keeps a runaway loop from taking all memory. */
const MAX_BUFFERED_CHARACTERS = 16 << 20;
const COMMIT = operation('POST', '/commit');

function isSame(value: Stored, other: Stored | null | undefined): boolean {
  return other !== null && other !== undefined && (value === other || Buffer.from(value).equals(Buffer.from(other)));
}

/** Their errors cannot undo the commit. */
function runCallbacks(callbacks: (() => unknown)[]): void {
  for (const callback of callbacks) new Promise((resolve) => resolve(callback())).catch(console.error);
}

/** The use of one state URL: buffers the writes, and keeps the calls in order. */
export class Session {
  /** What a successful response must carry. */
  headers: Record<string, string> = {};
  readonly controller = new Controller();
  /** Whether the status of the response has discarded changes. */
  hasDiscarded = false;
  /** Whether the key may be locked. */
  isLocked: boolean;
  /** The last commit or rollback. */
  ended: Promise<void> | undefined;
  /** Called after each of them. */
  onEnd = (): void => {};
  /** Called for a write that comes after the response has begun. */
  onLateWrite = (): void => {};
  /** Whether its job has begun to wait. Nothing may follow that but the response, so later calls never settle, and writes are dropped. */
  isSuspended = false;
  onSuspend = (): void => {};
  /** The operations that set the terms of a value in its kind's indexes. */
  deriveTerms: (value: Stored, previous?: Stored | null) => string[] = () => [];
  /** The kind and the key of its entity. */
  entity: { kind: string; key: string } | undefined;
  /** Whether its work was cancelled or has failed before its response, and so may run again. */
  isCutOff = false;
  /** Outside a request: binds the readers of a log to the entity as this transaction has found it. */
  cursor: string | undefined;
  /** Outside a request: sends the last changes and commits, if the proxy lets transactions share commits. */
  submit: SendBatch | undefined;
  /** Outside a request: may take over the changes of a transaction that has not used its URL. */
  merge: ((writes: string[]) => Promise<Reply> | undefined) | undefined;
  /** Set if the proxy does not know this transaction yet. It replaces `url` before the first use. */
  begin: (() => Promise<void>) | undefined;
  #ready: Promise<void> | undefined;
  #isMerged = false;
  #buffer: string[] = [];
  #bufferedCharacters = 0;
  /** Where the buffer has the writes of the last `setValue`, so that the next can replace them if they are still the last. */
  #valueWrites: { start: number; end: number } | undefined;
  /** Replaced with each transaction, so that a late reply cannot fill the next one's. `null`: the key has no value. */
  #cache: { value?: Stored | null };
  /** The last call, while it is in flight or has failed. Later calls wait for it, and share its failure. */
  #lastCall: Promise<unknown> | undefined;
  /** Updates that wait for the value. The transaction ends only after their writes. */
  readonly #updates = new Set<Promise<unknown>>();
  #afterCommit: (() => unknown)[] = [];
  /** How many handlers have yet to return their `Response`. */
  #responders = 0;
  #hasSentWrites = false;
  /** Whether the proxy has been told that more changes are due. */
  #isPending = false;
  #isClosed = false;

  constructor(
    public url: string,
    /** An `outside` URL has no response, and serves one transaction. */
    readonly kind: 'request' | 'outside',
    inline?: string,
    /** Whether `headers` are sure to reach the proxy. If not, the changes travel in calls. */
    readonly writesHead = false,
  ) {
    this.isLocked = inline !== undefined;
    this.#cache = inline === undefined ? {} : { value: inline === 'none' ? null : Buffer.from(inline.slice(1, -1), 'base64') };
  }

  get isClosed(): boolean {
    return this.#isClosed;
  }

  get hasChanges(): boolean {
    return this.#buffer.length > 0 || this.#hasSentWrites || this.#updates.size > 0;
  }

  get isInTransaction(): boolean {
    return !this.#isClosed && (this.isLocked || this.hasChanges);
  }

  /** Whether a commit would have nothing to do, and would succeed. */
  get isSettled(): boolean {
    return !this.#isClosed && !this.isInTransaction && !this.#lastCall && this.#afterCommit.length === 0;
  }

  /** Await this before each use of `url` outside a request. */
  ready(): Promise<void> {
    return (this.#ready ??= this.begin?.() ?? Promise.resolve());
  }

  /** Waits for the calls in flight, and rejects if one has failed. */
  async checkCalls(): Promise<void> {
    await this.#lastCall;
  }

  /** Returns whether calls were in flight, once they have succeeded. */
  async awaitCalls(): Promise<boolean> {
    return (await this.#lastCall?.then(() => true, () => false)) ?? false;
  }

  checkOpen(): void {
    if (!this.#isClosed) return;
    throw new PlatformError(410, 'this entity is closed: its response has begun or its transaction has ended; use it earlier, or call transaction()');
  }

  /** A request's late write often comes from a callback, where an exception would end the process. So it is logged instead. */
  #acceptsWrite(): boolean {
    try {
      this.checkOpen();
      return true;
    } catch (error) {
      if (this.kind === 'outside') throw error;
      console.error('a write was not stored:', error);
      this.onLateWrite();
      return false;
    }
  }

  write(method: Method, path: string, body?: Stored): void {
    if (this.#acceptsWrite()) this.#push([operation(method, path, body)]);
  }

  #push(operations: string[]): void {
    const characters = operations.reduce((sum, { length }) => sum + length, 0);
    if (this.#bufferedCharacters + characters > MAX_BUFFERED_CHARACTERS) {
      throw new PlatformError(413, 'the changes exceed what one transaction may have; commit them in parts');
    }
    this.#bufferedCharacters += characters;
    this.#buffer.push(...operations);
  }

  async read(path: string): Promise<Stored | null> {
    this.checkOpen();
    const get = operation('GET', path);
    // A snapshot takes no writes along, because they would wait for the lock.
    const reply = await (path.startsWith('/snapshot') ? this.#call([get]) : this.#flush(get));
    return reply.status === 200 ? bodyOf(reply) : null;
  }

  /** A write that has a reply, and so is sent at once. */
  async writeNow(method: Method, path: string, body: Stored): Promise<Reply> {
    this.checkOpen();
    this.write(method, path, body);
    return this.#flush();
  }

  #flush(...reads: string[]): Promise<Reply> {
    const writes = this.#take();
    this.isLocked = true;
    // A response that the SDK does not see must not commit these without the rest.
    if (writes.length > 0 && this.kind === 'request' && !this.writesHead && !this.#isPending && isV2(this.url)) {
      this.#isPending = true;
      writes.unshift(operation('PUT', '/pending'));
    }
    return this.#call([...writes, ...reads]);
  }

  /** Nothing runs between the read of the cache and `use`, so concurrent updates see each other. */
  async withValue<R>(use: (value: Stored | null) => R): Promise<R> {
    this.checkOpen();
    const cache = this.#cache;
    if (cache.value === undefined) {
      const value = await this.read('');
      if (cache !== this.#cache) throw new PlatformError(409, 'the transaction ended during a read; await reads before commit() and rollback()');
      if (cache.value === undefined) cache.value = value;
    }
    return use(cache.value);
  }

  /** The same for a `change` that writes. It belongs to the transaction even if the caller does not await it. */
  update<R>(change: (value: Stored | null) => R): Promise<R> {
    const waits = this.#cache.value === undefined;
    const updated = this.withValue(change);
    if (waits) {
      const remove = () => this.#updates.delete(updated);
      this.#updates.add(updated);
      updated.then(remove, remove);
    }
    return updated;
  }

  setValue(value: Stored): void {
    if (!this.#acceptsWrite() || isSame(value, this.#cache.value)) return;
    const writes = [operation('PUT', '', value), ...this.deriveTerms(value, this.#cache.value)];
    const replaced = this.#valueWrites?.end === this.#buffer.length ? this.#valueWrites : undefined;
    this.#push(writes);
    if (replaced) this.#bufferedCharacters -= this.#buffer.splice(replaced.start, replaced.end - replaced.start).join('').length;
    this.#valueWrites = { start: this.#buffer.length - writes.length, end: this.#buffer.length };
    this.#cache.value = value;
  }

  /** Sets the terms of the value as it is. */
  reindex(): Promise<void> {
    return this.withValue((value) => this.#push(value === null ? [] : this.deriveTerms(value, value)));
  }

  deleteAll(): void {
    this.write('DELETE', '');
    this.#cache.value = null;
  }

  afterCommit(callback: () => unknown): void {
    if (this.kind === 'request') requireV2(this.url, 'callbacks after a commit');
    if (this.#acceptsWrite()) this.#afterCommit.push(callback);
  }

  /** Runs a handler that returns its response. Any response that begins meanwhile is another's, and must not commit half of its changes. */
  async untilResponse<R>(handler: () => R): Promise<Awaited<R>> {
    this.#responders++;
    try {
      return await handler();
    } finally {
      this.#responders--;
    }
  }

  end(how: 'commit' | 'rollback'): Promise<void> {
    return (this.ended = this.#end(how).then(() => {}));
  }

  /** Begins or finishes a step, which commits. */
  step(method: Method, path: string, body?: Stored): Promise<Reply> {
    return this.#end('commit', operation(method, path, body));
  }

  /** Reports the error of a step, which leaves the transaction alone. */
  report(path: string, body: Stored): Promise<Reply> {
    this.checkOpen();
    return this.#call([operation('PUT', path, body)]);
  }

  /** Commits, and returns the outcome of a wait or a sleep. If the attempt is to end, the session is suspended. */
  wait(path: string, body?: string): Promise<Reply> {
    return this.#end('wait', operation('POST', path, body));
  }

  async #end(how: 'commit' | 'rollback' | 'wait', last = COMMIT): Promise<Reply> {
    if (how !== 'rollback' && this.#updates.size > 0) await Promise.all(this.#updates);
    this.checkOpen();
    const [writes, callbacks] = [this.#take(), this.#afterCommit.splice(0)];
    // A wait that begins leaves its commit to the response, which then makes no call for these.
    const commitsFirst = how === 'wait' && (this.#isPending || callbacks.length > 0);
    this.#cache = {};
    this.#isClosed = this.kind === 'outside';
    this.isLocked = this.#isPending = this.#hasSentWrites = false;
    try {
      if (how === 'rollback') return await this.#rollback();
      if (commitsFirst) {
        // Outside the session, whose suspension must not stop them. If the commit fails, so does the next call.
        this.#call([...writes.splice(0), COMMIT]).then(() => running.run(undefined, runCallbacks, callbacks), () => {});
      }
      const merged = this.#ready ? undefined : this.merge?.(writes);
      this.#isMerged = merged !== undefined;
      const reply = await (merged ?? (this.submit ? this.#call(writes, this.submit) : this.#call([...writes, last], last === COMMIT ? undefined : sendStep)));
      if (!commitsFirst) runCallbacks(callbacks);
      return reply;
    } finally {
      this.onEnd();
    }
  }

  /** After a handler has failed. An error handler may still respond with success, so what was sent is rolled back. */
  async abort(): Promise<void> {
    const ownsUrl = !this.#isMerged && (!this.begin || !!this.#ready);
    const needsRollback = this.kind === 'outside' ? ownsUrl : this.#hasSentWrites && !this.#isClosed;
    if (!this.#isClosed) this.headers = {};
    this.isCutOff ||= !this.#isClosed && this.controller.isAborted;
    this.#isClosed = true;
    this.#take();
    // If this fails, so has the transaction. The handler's own error says more.
    if (needsRollback) await this.#rollback().catch(() => {});
  }

  /** Before the response: moves the writes into `headers`, or sends them. The response must wait if this returns a promise. */
  close(status: number): Promise<unknown> | undefined {
    if (this.isSuspended) return undefined;
    // A rollback may be in flight. If it has failed, so does the request, in the proxy.
    if (this.#isClosed) return this.#lastCall?.catch(() => {});
    this.isCutOff ||= this.controller.isAborted;
    if (status < 400 && this.#responders === 0 && this.#updates.size > 0) {
      const closed = Promise.all(this.#updates).then(() => this.close(status));
      return closed.finally(() => (this.#isClosed = true));
    }
    this.#isClosed = true;
    const writes = this.#take();
    if (status >= 400) {
      this.headers = {};
      this.hasDiscarded = this.#hasSentWrites;
      return undefined;
    }
    if (this.#responders > 0 && this.#hasSentWrites) {
      return Promise.reject(new Error('a response has begun before the handler of withEntity() has returned, so its changes are discarded'));
    }
    if (this.#isPending) writes.push(operation('DELETE', '/pending'));
    if (this.#afterCommit.length > 0) return this.#call([...writes, operation('PUT', '/outcome')]).then(() => void this.#awaitOutcome());
    if (writes.length > 0) {
      const header = this.writesHead ? changesHeader(writes) : undefined;
      if (header === undefined) return this.#call(writes);
      this.headers['funk-changes'] = header;
    }
    return this.#lastCall;
  }

  async #awaitOutcome(): Promise<void> {
    try {
      await request('GET', `${this.url}/outcome`);
      runCallbacks(this.#afterCommit.splice(0));
    } catch (error) {
      // 410: the commit has failed, or its outcome is unknown.
      if (!(error instanceof PlatformError && error.status === 410)) console.error('the callbacks of afterCommit() were not run:', error);
    }
  }

  #take(): string[] {
    this.#hasSentWrites ||= this.#buffer.length > 0;
    this.#bufferedCharacters = 0;
    this.#valueWrites = undefined;
    return this.#buffer.splice(0);
  }

  #rollback(): Promise<Reply> {
    this.#lastCall = this.#lastCall?.catch(() => {});
    return this.#call([operation('POST', '/rollback')]);
  }

  #call(operations: string[], sendLast?: SendBatch): Promise<Reply> {
    const before = this.kind === 'outside' ? Promise.all([this.ready(), this.#lastCall]) : Promise.resolve(this.#lastCall);
    const call: Promise<Reply> = before.then(async () => {
      const reply = await run(this.url, operations, sendLast);
      // The response of an attempt that has failed meanwhile discards the wait.
      if (reply.status === 202 && !this.#isClosed) {
        this.isSuspended = true;
        this.onSuspend();
        return never();
      }
      if (this.#lastCall === call) this.#lastCall = undefined;
      return reply;
    });
    this.#lastCall = call;
    return call;
  }
}
