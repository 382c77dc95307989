import type { Attempt } from './attempt.js';
import { running } from './calls.js';
import { Controller } from './cancellation.js';
import type { Codec } from './codecs.js';
import { Copies } from './copies.js';
import { FunkError, isStopped, PlatformError } from './error.js';
import { isObserved, reportIfIgnored } from './ignored.js';
import { bodyOf, changesHeader, isSame, never, operation, request, run, sendStep, type Method, type Reply, type SendBatch, type Stored } from './protocol.js';
import { Transaction } from './transaction.js';
import { tryHasEnded } from './tries.js';

const COMMIT = operation('POST', '/commit');
const ROLLBACK = operation('POST', '/rollback');
/** The reply to the result of a try whose reads are outdated. */
export const CONFLICT = 203;
/** The reply to a step that has lost its race. Its changes are discarded. */
export const LOST = 206;

/** Their errors cannot undo the commit. */
function runCallbacks(callbacks: (() => unknown)[]): void {
  for (const callback of callbacks) new Promise((resolve) => resolve(callback())).catch(console.error);
}

/** The use of one state URL: directs each operation to its caller's transaction, and keeps the calls in order. */
export class Session {
  /** What a successful response must carry. */
  headers: Record<string, string> = {};
  readonly controller = new Controller();
  /** The transaction of all code that is not the action of a step. */
  readonly own = new Transaction();
  /** Set in the handler of a job. */
  attempt: Attempt | undefined;
  readonly copies = new Copies();
  /** Whether an error of its request has reached the framework. */
  hasFailed = (): boolean => false;
  /** Whether the status of the response has discarded changes. */
  hasDiscarded = false;
  /** The last commit or rollback. */
  ended: Promise<void> | undefined;
  /** Called after each of them. */
  onEnd = (): void => {};
  /** Called for a write that comes after the response has begun. */
  onLateWrite = (): void => {};
  /** Whether its job has begun to wait. Nothing may follow that but the response, so later calls never settle, and writes are dropped. */
  isSuspended = false;
  /** The operations that set the terms of a value in its kind's indexes. */
  deriveTerms: (value: Stored, previous?: Stored | null) => string[] = () => [];
  /** The kind and the key of its entity. */
  entity: { kind: string; key: string } | undefined;
  /** Whether its work was cancelled or has failed before its response, and so may run again. */
  isCutOff = false;
  /** Outside a request: binds the readers of a log to the entity as this transaction has found it. */
  cursor: string | undefined;
  /** Outside a request: sends the last changes and commits. Transactions that follow each other share commits. */
  submit: SendBatch | undefined;
  /** Outside a request: may take over the changes of a transaction that has not used its URL. */
  merge: ((writes: string[]) => Promise<Reply> | undefined) | undefined;
  /** Set if the proxy does not know this transaction yet. It replaces `url` before the first use. */
  begin: (() => Promise<void>) | undefined;
  #ready: Promise<void> | undefined;
  #isMerged = false;
  /** The last call, while it is in flight. Later calls wait for it. */
  #lastCall: Promise<unknown> | undefined;
  /** How many commits it has sent or replayed. Each takes the lock from all its transactions. */
  #commits = 0;
  /** How many handlers have yet to return their `Response`. */
  #responders = 0;
  /** Whether the proxy has been told that more changes are due. */
  #isPending = false;
  #isClosed = false;
  /** The value as a job has last read it, once its own code has read it. The owner rejects a write if that is outdated (rule W25). */
  #seen: Stored | null | undefined;

  constructor(
    public url: string,
    /** An `outside` URL has no response, and serves one transaction. */
    readonly kind: 'request' | 'outside',
    inline?: string,
    /** Whether `headers` are sure to reach the proxy. If not, the changes travel in calls. */
    readonly writesHead = false,
  ) {
    if (inline === undefined) return;
    this.own.isLocked = true;
    this.own.cache.value = inline === 'none' ? null : Buffer.from(inline.slice(1, -1), 'base64');
  }

  get #caller(): Transaction {
    return this.attempt?.caller?.transaction ?? this.own;
  }

  get isClosed(): boolean {
    return this.#isClosed;
  }

  /** Whether the caller may have the key's lock. */
  get isLocked(): boolean {
    return this.#caller.isLocked;
  }

  get isInTransaction(): boolean {
    return !this.#isClosed && (this.isLocked || this.#caller.hasChanges);
  }

  /** Whether the caller's commit would have nothing to do, and would succeed. */
  get isSettled(): boolean {
    const transaction = this.#caller;
    return !this.#isClosed && !this.#lastCall && transaction.isEmpty && !transaction.failure && !transaction.isClosed;
  }

  /** Await this before each use of `url` outside a request. */
  ready(): Promise<void> {
    return (this.#ready ??= this.begin?.() ?? Promise.resolve());
  }

  /** Waits for the calls in flight, and rejects if one of this caller has failed. */
  async checkCalls(caller: Transaction): Promise<void> {
    await this.awaitCalls();
    if (caller.failure) throw caller.failure.error;
  }

  /** Returns whether calls were in flight, once they have ended. */
  async awaitCalls(): Promise<boolean> {
    return (await this.#lastCall?.then(() => true, () => true)) ?? false;
  }

  /** Set if the caller has updates or signals that still wait for the proxy. */
  updatesOf({ updates }: Transaction): Promise<unknown> | undefined {
    return updates.size > 0 ? Promise.all(updates) : undefined;
  }

  /** The error of a commit that would lose a change or a signal unnoticed. */
  #findLoss(caller: Transaction): Error | undefined {
    for (const [result, refusal] of caller.refusals) {
      if (!isObserved(result)) return new FunkError(409, `${refusal}; await signalJob() and sendEvent(), and handle the result false`);
    }
    return this.copies.findLoss(caller);
  }

  checkLosses(caller: Transaction): void {
    const loss = this.#findLoss(caller);
    if (loss) throw loss;
  }

  checkOpen(caller = this.#caller): void {
    if (this.#isClosed) throw new PlatformError(410, 'this entity is closed: its response has begun or its transaction has ended; use it earlier, or call transaction()');
    if (caller.isClosed) throw tryHasEnded();
  }

  /** The transaction that takes a write. A request's late write often comes from a callback, where an exception would end the process. So it is logged instead. */
  #writeTarget(): Transaction | undefined {
    const caller = this.#caller;
    try {
      this.checkOpen(caller);
    } catch (error) {
      if (this.kind === 'outside') throw error;
      console.error('a write was not stored:', error);
      if (this.#isClosed) this.onLateWrite();
      return undefined;
    }
    if (caller === this.own && this.attempt?.isActing && running.getStore() !== this) caller.mayBelongToTry = true;
    return caller;
  }

  write(method: Method, path: string, body?: Stored): void {
    this.#writeTarget()?.push([operation(method, path, body)]);
  }

  async read(path: string): Promise<Stored | null> {
    this.checkOpen();
    const get = operation('GET', path);
    const isSnapshot = path.startsWith('/snapshot');
    if (isSnapshot) this.attempt?.dropPermit();
    // A snapshot takes no writes along, because they would wait for the lock.
    const reply = await (isSnapshot ? this.#call(this.#caller, [get]) : this.#flush(get));
    const stored = reply.status === 200 ? bodyOf(reply) : null;
    if (this.attempt && ['', '/snapshot'].includes(path) && (this.#caller === this.own || this.#seen !== undefined)) this.#seen = stored;
    return stored;
  }

  /** A write that has a reply, and so is sent at once. */
  async writeNow(method: Method, path: string, body: Stored): Promise<Reply> {
    this.checkOpen();
    this.#readTarget();
    this.write(method, path, body);
    return this.#flush();
  }

  /** Sends a signal or an event, and returns whether it was accepted. If it was not, the commit fails unless something has awaited the result. */
  offer(method: Method, path: string, body: Stored, refusal: string): Promise<boolean> {
    const caller = this.#caller;
    const replied = this.writeNow(method, path, body).then(({ status }) => status === 204);
    const result = reportIfIgnored(replied);
    // Noted before the reply, so that a rollback meanwhile removes it.
    caller.refusals.set(result, refusal);
    const forget = () => caller.refusals.delete(result);
    replied.then((isAccepted) => isAccepted && forget(), forget);
    caller.include(replied);
    return result;
  }

  /** A replayed outcome counts as a commit, so that each attempt makes the same reads (rule W23). */
  noteOutcome(): void {
    this.#commits++;
  }

  /** The transaction for a read. If the job's own code has only read so far, it begins anew after the commit of a step, and so sees its changes. */
  #readTarget(): Transaction {
    const transaction = this.#caller;
    if (transaction === this.own && transaction.isLocked && transaction.commitsBeforeLock !== this.#commits && !transaction.hasChanges) {
      transaction.isLocked = false;
      transaction.cache = {};
      // If this fails, so does the read.
      this.#call(transaction, [ROLLBACK]).catch(() => {});
    }
    return transaction;
  }

  #flush(...reads: string[]): Promise<Reply> {
    const transaction = this.#readTarget();
    const writes = transaction.take();
    if (!transaction.isLocked) transaction.commitsBeforeLock = this.#commits;
    transaction.isLocked = true;
    // A response that the SDK does not see must not commit these without the rest.
    if (writes.length > 0 && transaction === this.own && this.kind === 'request' && !this.writesHead && !this.#isPending) {
      this.#isPending = true;
      writes.unshift(operation('PUT', '/pending'));
    }
    return this.#call(transaction, [...writes, ...reads]);
  }

  /** Nothing runs between the read of the cache and `use`, so concurrent updates see each other. */
  async withValue<R>(use: (value: Stored | null) => R): Promise<R> {
    this.checkOpen();
    const transaction = this.#readTarget();
    const { cache, ends } = transaction;
    if (cache.value === undefined) {
      cache.isRequested = true;
      const value = await this.read('');
      if (ends !== transaction.ends) throw new PlatformError(409, 'the transaction ended during a read; await reads before commit() and rollback()');
      if (cache.value === undefined) cache.value = value;
    }
    return use(cache.value);
  }

  /** The same for a `change` that writes. It belongs to the transaction even if the caller does not await it. */
  update<R>(change: (value: Stored | null) => R): Promise<R> {
    const updated = this.withValue(change);
    if (this.#caller.cache.value === undefined) this.#caller.include(updated);
    return updated;
  }

  /** Returns `value`, which the program has got from `path`. */
  handOut<T>(path: string, stored: Stored, value: T, codec: Codec<T>): T {
    return this.copies.add(this.#caller, path, stored, value, codec);
  }

  /** Notes a `set` or a `put`. A later change of its value must be stored too. */
  noteWrite<T>(path: string, stored: Stored, value: T, codec: Codec<T>, mayBeReverted = false): void {
    this.copies.noteWrite(path, stored, value);
    this.copies.addWritten(this.#caller, path, stored, value, codec, mayBeReverted);
  }

  /** Sets a value whose encoding depends on the stored one. If that has to be read first, the result says when it is set. */
  replaceValue(encode: (stored: Stored | null) => Stored): Promise<void> | undefined {
    const transaction = this.#writeTarget();
    if (!transaction) return undefined;
    const { cache, replacements } = transaction;
    const number = ++replacements.requested;
    const apply = (stored: Stored | null) => {
      // A later one may have overtaken the read.
      if (number < replacements.applied) return;
      replacements.applied = number;
      this.setValue(encode(stored));
    };
    // The owner would take another read as proof that the job has seen the present value.
    const known = cache.value === undefined ? this.#seen : cache.value;
    return known === undefined ? this.update(apply) : void apply(known);
  }

  setValue(value: Stored): void {
    const transaction = this.#writeTarget();
    if (!transaction || isSame(value, transaction.cache.value)) return;
    const { cache } = transaction;
    transaction.writeValue([operation('PUT', '', value), ...this.deriveTerms(value, cache.value)]);
    // A job may store a copy from an earlier transaction. Only the proxy knows what it merges that with (rule W25).
    const mayBeMerged = this.#seen !== undefined && cache.value === undefined && !cache.isRequested;
    if (!mayBeMerged) cache.value = value;
  }

  /** Sets the terms of the value as it is. */
  reindex(): Promise<void> {
    return this.withValue((value) => this.own.push(value === null ? [] : this.deriveTerms(value, value)));
  }

  deleteAll(): void {
    const transaction = this.#writeTarget();
    if (!transaction) return;
    transaction.push([operation('DELETE', '')]);
    transaction.cache.value = null;
    transaction.replacements.applied = ++transaction.replacements.requested;
    this.copies.noteDeletions('');
  }

  afterCommit(callback: () => unknown): void {
    this.#writeTarget()?.afterCommit.push(callback);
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

  end(how: 'commit' | 'rollback', caller = this.#caller): Promise<void> {
    return (this.ended = this.#end(caller, how).then(() => {}));
  }

  /** Commits, and begins a step. */
  beginStep(caller: Transaction, path: string, body?: string): Promise<Reply> {
    return this.#end(caller, 'commit', operation('POST', path, body));
  }

  /** Commits, and returns the outcome of a wait or a sleep. If the attempt is to end, the session is suspended. */
  wait(caller: Transaction, path: string, body?: string): Promise<Reply> {
    return this.#end(caller, 'wait', operation('POST', path, body));
  }

  /** Repeats the request of a pending step or wait. The caller's writes stay unsent if that is possible, because another branch has made them. */
  askAgain(caller: Transaction, path: string, body?: string): Promise<Reply> {
    return this.#commitSent(caller, operation('POST', path, body));
  }

  /** Commits what the job's own code has changed beside a pending step or wait. */
  flush(): Promise<Reply> {
    return this.#end(this.own, 'commit', operation('POST', '/flush'));
  }

  /** Gives a pending wait up. */
  abandonWait(name: string): Promise<Reply> {
    return this.#commitSent(this.own, operation('DELETE', `/waits/${name}`), COMMIT);
  }

  /** Gives up the place of a step, or its turn in the queue. The open transaction stays as it is. */
  async leaveLimit(stepPath: string): Promise<void> {
    this.checkOpen(this.own);
    await this.#call(this.own, [operation('DELETE', `${stepPath}/place`)], sendStep);
  }

  #commitSent(caller: Transaction, ...operations: string[]): Promise<Reply> {
    if (caller.isLocked) return this.#end(caller, 'commit', ...operations);
    this.checkOpen(caller);
    this.#commits++;
    return this.#call(caller, operations, sendStep);
  }

  /**
   * Ends a try, and commits its changes with its result.
   *
   * With `takesOwn` the unsent writes of the job's own transaction go along, if they may come from a callback of the action.
   */
  finishTry(caller: Transaction, path: string, result: Stored, takesOwn: boolean): Promise<Reply> {
    const { own } = this;
    const last = operation('PUT', path, result);
    this.checkOpen(caller);
    // A conflict would discard them.
    const hasLostLock = caller.isLocked && caller.commitsBeforeLock !== this.#commits;
    if (!takesOwn || !own.mayBelongToTry || own.isEmpty || own.isLocked || own.failure || hasLostLock) return this.#end(caller, 'result', last);
    caller.absorb(own);
    const { writes, callbacks } = caller.end();
    caller.isClosed = true;
    this.#commits++;
    return this.#call(caller, [...writes, last], async (...batch) => {
      const reply = await sendStep(...batch);
      if (reply.status !== CONFLICT) runCallbacks(callbacks);
      // Before the next call, which must not commit the rest of them.
      else own.failure = { error: new PlatformError(409, "the job's own changes were discarded with those of a step whose reads are outdated") };
      return reply;
    });
  }

  /** Reports the error of a try that has ended, and discards its changes. */
  async failTry(caller: Transaction, path: string, error: Stored): Promise<Reply> {
    this.checkOpen(this.own);
    caller.end();
    this.#commits++;
    return this.#call(caller, [operation('PUT', path, error)], sendStep);
  }

  /** Discards the changes of a try that has ended. */
  async discardTry(caller: Transaction): Promise<void> {
    if (this.#isClosed || this.controller.isAborted) return;
    const { isLocked } = caller;
    caller.end();
    if (isLocked) await this.#rollback(caller);
  }

  async #end(transaction: Transaction, how: 'commit' | 'rollback' | 'wait' | 'result', ...last: string[]): Promise<Reply> {
    this.checkOpen(transaction);
    if (how === 'result') transaction.isClosed = true;
    if (how !== 'rollback' && transaction.updates.size > 0) {
      await Promise.all(transaction.updates);
      this.checkOpen(how === 'result' ? this.own : transaction);
    }
    // A job may keep a changed copy through its steps and waits, and store it later.
    if (how === 'commit' && last.length === 0) this.checkLosses(transaction);
    if (how === 'rollback') {
      this.copies.discard(transaction);
      transaction.refusals.clear();
    }
    const { writes, callbacks } = transaction.end();
    this.copies.trim();
    // A wait that begins leaves its commit to the response, which then makes no call for these.
    const commitsFirst = how === 'wait' && ((this.#isPending && transaction === this.own) || callbacks.length > 0);
    if (transaction === this.own) this.#isPending = false;
    this.#isClosed = this.kind === 'outside';
    try {
      if (how === 'rollback') return await this.#rollback(transaction);
      this.#commits++;
      if (commitsFirst) {
        // Outside the session, whose suspension must not stop them. If the commit fails, so does the next call.
        this.#call(transaction, [...writes.splice(0), COMMIT]).then(() => running.run(undefined, runCallbacks, callbacks), () => {});
      }
      const merged = this.#ready ? undefined : this.merge?.(writes);
      this.#isMerged = merged !== undefined;
      const isPlain = last.length === 0;
      const reply = await (merged ??
        (this.submit ? this.#call(transaction, writes, this.submit) : this.#call(transaction, writes.concat(isPlain ? COMMIT : last), isPlain ? undefined : sendStep)));
      if (!commitsFirst && !(how === 'result' && [CONFLICT, LOST].includes(reply.status))) runCallbacks(callbacks);
      return reply;
    } finally {
      this.onEnd();
    }
  }

  /** After a handler has failed. An error handler may still respond with success, so what was sent is rolled back. */
  async abort(): Promise<void> {
    const ownsUrl = !this.#isMerged && (!this.begin || !!this.#ready);
    const needsRollback = this.kind === 'outside' ? ownsUrl : this.own.hasSentWrites && !this.#isClosed;
    if (!this.#isClosed) this.headers = {};
    this.isCutOff ||= !this.#isClosed && this.controller.isAborted;
    this.#isClosed = true;
    this.own.take();
    // If this fails, so has the transaction. The handler's own error says more.
    if (needsRollback) await this.#rollback(this.own).catch(() => {});
  }

  /** Before the response: moves the writes into `headers`, or sends them. The response must wait if this returns a promise. */
  close(status: number): Promise<unknown> | undefined {
    const { own } = this;
    if (this.isSuspended) return undefined;
    // A rollback may be in flight. If it has failed, so does the request, in the proxy.
    if (this.#isClosed) return this.#lastCall?.catch(() => {});
    this.isCutOff ||= this.controller.isAborted;
    if (status < 400 && this.hasFailed()) return this.abort();
    if (status < 400 && this.#responders === 0 && own.updates.size > 0) {
      const closed = Promise.all(own.updates).then(() => this.close(status));
      return closed.finally(() => (this.#isClosed = true));
    }
    this.#isClosed = true;
    const writes = own.take();
    if (status >= 400) {
      this.headers = {};
      this.hasDiscarded = own.hasSentWrites;
      return undefined;
    }
    if (this.#responders > 0 && own.hasSentWrites) {
      return Promise.reject(new Error('a response has begun before the handler of withEntity() has returned, so its changes are discarded'));
    }
    const loss = this.#responders === 0 ? this.#findLoss(own) : undefined;
    if (loss) {
      this.headers = {};
      // An error handler may still respond with success.
      return (own.hasSentWrites ? this.#rollback(own) : Promise.resolve()).then(() => Promise.reject(loss));
    }
    if (this.#isPending) writes.push(operation('DELETE', '/pending'));
    if (own.afterCommit.length > 0) return this.#call(own, [...writes, operation('PUT', '/outcome')]).then(() => void this.#awaitOutcome());
    if (writes.length > 0) {
      const header = this.writesHead ? changesHeader(writes) : undefined;
      if (header === undefined) return this.#call(own, writes);
      this.headers['funk-changes'] = header;
    }
    return this.#lastCall || own.failure ? this.checkCalls(own) : undefined;
  }

  async #awaitOutcome(): Promise<void> {
    try {
      await request('GET', `${this.url}/outcome`);
      runCallbacks(this.own.afterCommit.splice(0));
    } catch (error) {
      // 410: the commit has failed, or its outcome is unknown.
      if (!(error instanceof PlatformError && error.status === 410)) console.error('the callbacks of afterCommit() were not run:', error);
    }
  }

  #rollback(transaction: Transaction): Promise<Reply> {
    return this.#call(transaction, [ROLLBACK], undefined, true);
  }

  #call(transaction: Transaction, operations: string[], sendLast?: SendBatch, clearsFailure = false): Promise<Reply> {
    const ready = this.kind === 'outside' ? this.ready() : undefined;
    const send = async () => {
      try {
        if (ready) await ready;
        if (clearsFailure) transaction.failure = undefined;
        if (transaction.failure) throw transaction.failure.error;
        const reply = await run(this.url, operations, sendLast, transaction.step);
        // The response of an attempt that has failed meanwhile discards the wait.
        if (reply.status !== 202 || this.#isClosed) return reply;
        this.isSuspended = true;
        this.attempt?.noteCommit();
        return await never();
      } catch (error) {
        transaction.failure = { error };
        if (transaction === this.own && isStopped(error)) this.attempt?.fail(error);
        throw error;
      } finally {
        if (this.#lastCall === call) this.#lastCall = undefined;
        if (!sendLast) transaction.requests--;
      }
    };
    if (!sendLast) transaction.requests++;
    const call: Promise<Reply> = Promise.resolve(this.#lastCall).then(send, send);
    this.#lastCall = call;
    return call;
  }
}
