// One attempt of a job: its steps and waits, which may run at once, and how it ends (docs/building/steps.md).
import { setImmediate as nextTurn, setTimeout as sleep } from 'node:timers/promises';
import type { Codec } from './codecs.js';
import { Due, WAIT } from './due.js';
import { FunkError, isInterrupted, isStopped } from './error.js';
import { causes, excuse, isExcused, reading, reasonToGiveUp, StepConflict, Unstorable } from './failures.js';
import { catchRejectionsOfJobs, Rejections, reportIfIgnored } from './ignored.js';
import { Permits } from './permits.js';
import { bodyOf, checkName, escape, isValidName, never, operation, request, run, type Reply, type Stored } from './protocol.js';
import { Replay } from './replay.js';
import { decodeResult, encodeResult, type Reading } from './results.js';
import { CONFLICT, LOST, type Session } from './session.js';
import { inSpanOfTry, type Attributes } from './spans.js';
import { loadError, storeError } from './stored-errors.js';
import type { Transaction } from './transaction.js';
import { enclosingTry, raceIsOver, retryParameters, Try, tryHasEnded, whenAborted, type StepPlan } from './tries.js';
import { Turns, type Order } from './turns.js';

const [STORED, BEGUN, FAILED, PENDING, EARLY] = [200, 201, 203, 205, 207];
/** An early step or wait asks again after this time. It is not pending, because the other branches must catch up meanwhile (rule W31). */
const EARLY_MS = 100;
/** The reply to a result that permits the next step. */
const PERMITTED = 200;
/** The proxy keeps no more of a reason. */
const MAX_REASON_CHARACTERS = 1024;
/** How long an attempt waits for the steps of one that was stopped. An action may ignore its signal, and hang. */
const MAX_OVERLAP_WAIT_MS = 30_000;
/** For so long after the end of a limited step or a child, its pending siblings keep the attempt running. One of them is likely to follow. */
const ADMISSION_MS = 1000;

/** An action throws this to run again, although nothing has failed. */
export const NOT_YET = Symbol('not yet');
/** What an operation throws once its attempt has ended. The job never sees it. */
const ENDED = Symbol('ended');

/** For each job of this process that was stopped during a step: the end of its actions. */
const stopped = new Map<string, Promise<void>>();

/** What the proxy and the program say about a job. */
export interface Setup {
  /** Whether the proxy has outcomes of earlier attempts. */
  hasReplay: boolean;
  /** The version under which the job began, unless it begins now. */
  begunVersion: number | undefined;
  /** The version in which this program has the job. */
  version: number;
  /** Whether each step must be marked as begun before its action runs. */
  marksSteps: boolean;
  /** Whether the job is a run, and so has an argument. */
  isRun: boolean;
  /** Those of its span. Its tries have them too. */
  attributes: Attributes;
}

/** Where a step is called. */
interface Call {
  caller: Try | undefined;
  cancel: AbortSignal | undefined;
  order: Order;
  /** Set if the step is an `updateOnce`. It resolves at the end of the try. */
  update: Promise<void> | undefined;
  /** Whether the step has not asked the proxy yet. */
  isFirst: boolean;
}

/** What the wait of a race has besides. */
interface RaceRequest {
  body?: string;
  /** Called if the race is pending. Its result says when to ask again at once. */
  start?: () => () => boolean;
}

/** The error that a step throws. */
interface Raised {
  error: unknown;
  /** What the action has thrown. The job gets a copy. */
  original?: unknown;
}

export class Attempt {
  /** How many steps and waits have not ended. */
  #open = 0;
  /** Those of them that are pending, by name. Each function says whether its operation can continue. */
  readonly #pending = new Map<string, () => boolean>();
  #actions = 0;
  /** How many calls of other entities the job's own code has in flight. */
  #ownCalls = 0;
  /** How many of the actions have a step or a wait of their own open. */
  #blocked = 0;
  readonly #steps = new Set<string>();
  /** How many of the steps have a limit. */
  #limited = 0;
  /** Set while they keep the attempt running. */
  #lingering: NodeJS.Timeout | undefined;
  /** Set while an `updateOnce` runs. A commit of another branch would take its lock. */
  #update: Promise<void> | undefined;
  /** The last error of each step, the newest last. */
  readonly #raised = new Map<string, Raised>();
  readonly #rejections = new Rejections();
  readonly #replay = new Replay();
  readonly #turns = new Turns(() => this.session.awaitCalls(), () => this.#settle());
  readonly #due: Due;
  /** Set while steps may begin without a mark. */
  #permits: Permits | undefined;
  /** The stored argument of a run. */
  argument: Stored | undefined;
  /** Whether the job has called `setResult`, which overrides its return value. */
  hasResult = false;
  #hasReturned = false;
  #hasSucceeded = false;
  /** Once this is set, running steps still store their results, but no other begins. */
  #failure: { error: unknown } | undefined;
  /** Each is called when one of the fields above has changed. */
  readonly #listeners = new Set<() => void>();

  constructor(
    readonly session: Session,
    readonly setup: Setup,
  ) {
    session.attempt = this;
    session.onEnd = () => this.noteCommit();
    this.#permits = setup.marksSteps ? undefined : new Permits();
    this.#due = new Due(session.url, () => [...this.#pending.keys()], () => this.#notify());
  }

  /** The try whose action is calling. */
  get caller(): Try | undefined {
    return enclosingTry(this.session);
  }

  /** Whether the action of any step is running. */
  get isActing(): boolean {
    return this.#actions > 0;
  }

  /** Collects the rejections of the calling code. */
  get rejections(): Rejections {
    return this.caller?.rejections ?? this.#rejections;
  }

  /** Called after each commit or rollback, which may have ended or suspended the job. */
  noteCommit(): void {
    this.#permits?.drop();
    this.#notify();
  }

  /** Makes the next step send its request, with which the owner records the job's reads. */
  dropPermit(): void {
    this.#permits?.drop();
  }

  /** The transaction in which a step or a wait of this caller asks. It may outlast the caller's try. */
  #transactionOf(caller: Try | undefined): Transaction {
    return caller && !caller.transaction.isClosed ? caller.transaction : this.session.own;
  }

  /** Once the handler has returned, the job's own changes belong to its end. Each attempt makes them again. */
  #holdsChanges(caller: Try | undefined): boolean {
    return this.#hasReturned && !caller;
  }

  /** Aborts when the calling code is to stop. */
  get signal(): AbortSignal {
    return this.caller?.cancelled ?? this.session.controller.signal;
  }

  #notify(): void {
    for (const listener of this.#listeners) listener();
  }

  #until(condition: () => boolean, timeoutMs?: number): Promise<void> {
    return new Promise((resolve) => {
      const end = () => {
        clearTimeout(timer);
        this.#listeners.delete(check);
        resolve();
      };
      const check = () => condition() && end();
      const timer = timeoutMs === undefined ? undefined : setTimeout(end, timeoutMs).unref();
      this.#listeners.add(check);
      check();
    });
  }

  /** Waits until the condition outlasts a turn of the event loop. What follows a step that nothing awaits may begin another. */
  async #untilQuiet(condition: () => boolean): Promise<void> {
    do await this.#until(condition).then(() => (this.#failure ? undefined : nextTurn()));
    while (!condition());
  }

  /** Ends the attempt, once its running steps have ended. */
  fail(error: unknown): void {
    this.#failure ??= { error };
    this.#turns.release();
    this.#notify();
  }

  /** Also stops the caller. A job that caught this error would continue as if a step had failed, or a wait were over. */
  abort(error: unknown): never {
    this.fail(error);
    throw ENDED;
  }

  async orAbort<R>(work: () => R | Promise<R>): Promise<R> {
    try {
      return await work();
    } catch (error) {
      return this.abort(error);
    }
  }

  path(resource: string, name: string): string {
    return `/${resource}/${checkName(name)}`;
  }

  /** Runs an operation of the job. If the attempt ends meanwhile, the result never settles. */
  track<R>(work: () => Promise<R>): Promise<R> {
    const caller = this.caller;
    if (caller?.transaction.isClosed) return reportIfIgnored(Promise.reject(tryHasEnded()));
    if (this.#failure && !caller) return never();
    if (this.#hasSucceeded) console.error(new TypeError('a job has called a step or a wait after its end, so that does not run; await all the work of the job'));
    this.#open++;
    if (caller) caller.hasNested = true;
    if (caller && caller.nested++ === 0 && caller.isRunning) this.#blocked++;
    const ended = work().finally(() => {
      this.#open--;
      if (caller && --caller.nested === 0 && caller.isRunning) this.#blocked--;
      this.#notify();
    });
    // Inside an action it does settle, because that step has to end too.
    return reportIfIgnored(caller ? ended : ended.finally(() => this.#failure && never()));
  }

  /** The same for a call of another entity. */
  trackCall<R>(send: () => Promise<R>): Promise<R> {
    if (this.caller) return this.track(send);
    return this.track(() => {
      this.#ownCalls++;
      return send().finally(() => this.#ownCalls--);
    });
  }

  /**
   * Lets the job's own code run until it is blocked, and commits its changes. So they form the same transactions in each attempt (rule W33).
   *
   * Call it again after a promise, which never rejects.
   */
  #settle(): Promise<unknown> | undefined {
    const { session } = this;
    const { own } = session;
    if (this.#failure || this.#hasReturned || session.isSuspended || own.mayBelongToTry) return undefined;
    // Beside running steps, that would make the calls of all branches wait for each other.
    if (this.#ownCalls > 0 && !this.isActing) return this.#until(() => this.#ownCalls === 0 || this.isActing || !!this.#failure).then(() => nextTurn());
    if (own.requests > 0) return session.awaitCalls().then(() => nextTurn());
    if (!own.hasChanges || own.failure) return undefined;
    return this.#update ?? this.orAbort(() => session.flush()).catch(() => {});
  }

  /** A pending step or wait must not commit half of what the job's own code is changing. */
  async #beforeAskingAgain(): Promise<void> {
    for (let settled; (settled = this.#settle()); ) await settled;
  }

  /** Runs a step, a wait or a race of the job, and holds its outcome back until its turn. */
  inOrder<R>(work: (order: Order) => Promise<R>): Promise<R> {
    const order: Order = { seen: this.#turns.seen };
    const outcome: Promise<R> = this.track(async () => {
      try {
        return await work(order);
      } catch (error) {
        this.#turns.noteError(order.turn, outcome);
        throw error;
      } finally {
        await this.#turns.take(order.turn);
        if (order.turn !== undefined) this.session.noteOutcome();
      }
    });
    return outcome;
  }

  /** Commits or rolls back. If that ends the attempt, the job's own code does not continue. */
  end(how: 'commit' | 'rollback'): Promise<void> {
    const ended = this.#outsideUpdate(() => this.session.end(how));
    return reportIfIgnored(this.caller ? ended : ended.catch((error) => (isStopped(error) ? never() : Promise.reject(error))));
  }

  /** Runs what ends a transaction, but not in the middle of an `updateOnce`. */
  async #outsideUpdate<R>(work: () => Promise<R>): Promise<R> {
    if (this.#update && this.#update === enclosingTry(this.session)?.update) {
      // The change may catch this error, and must not be committed then.
      void this.session.abort();
      this.abort(new TypeError('updateOnce() is one transaction; move steps, waits, commit() and rollback() out of it'));
    }
    while (this.#update) await this.#update;
    return work();
  }

  /** Sends a request that commits, unless `cancel` aborts while it waits for an `updateOnce`. With `update` the caller is that one. */
  #send<R>(request: () => Promise<R>, cancel?: AbortSignal, update?: Promise<void>): Promise<R> {
    if (this.#update && !update) return this.#outsideUpdate(() => this.#send(request, cancel));
    return cancel?.aborted ? Promise.reject(cancel.reason) : this.orAbort(request);
  }

  /** `version` is set for the result of a step. */
  encode<R>(name: string, result: R, codec: Codec<R>, version?: number): Stored {
    try {
      return encodeResult(name, result, codec, version);
    } catch (error) {
      return this.abort(error);
    }
  }

  decode<R>(stored: Stored, codec: Pick<Codec<R>, 'decode'>): Promise<R> {
    return this.orAbort(() => reading(() => codec.decode(stored)));
  }

  decodeResult<R>(name: string, stored: Stored, how: Reading<R>): Promise<R> {
    return this.decode(stored, { decode: () => decodeResult(name, stored, how, this.setup.version) });
  }

  /** Whether all branches wait. */
  #isIdle(): boolean {
    return !this.#failure && !this.#lingering && this.#pending.size + this.#blocked >= this.#open && ![...this.#pending.values()].some((canContinue) => canContinue());
  }

  /** Returns when a pending operation should ask again, or `cancel` has aborted. Ends the attempt if all are pending. */
  async #idle(name: string, caller: Try | undefined, cancel: AbortSignal | undefined, isDecided?: () => boolean): Promise<void> {
    const { session } = this;
    // Asking would commit the handler's last changes.
    const mustWait = () => session.own.isLocked && this.#holdsChanges(caller);
    const canContinue = () => !!this.#failure || !!cancel?.aborted || (!mustWait() && (this.#due.has(name) || !!isDecided?.()));
    const ignoreCancel = cancel && whenAborted(cancel, () => this.#notify());
    this.#pending.set(name, canContinue);
    this.#notify();
    try {
      // A branch whose step has just ended may begin another, or read the entity first.
      for (await nextTurn(); !canContinue(); await nextTurn()) {
        if (!this.#isIdle()) {
          void this.#due.watch();
          await this.#until(() => canContinue() || this.#isIdle());
        } else if (!(await session.awaitCalls()) && this.#isIdle()) {
          // The handler's last changes belong to the job's end, and the next attempt makes them again.
          await this.orAbort(() => Promise.all([this.#hasReturned && session.end('rollback', session.own), session.wait(session.own, '/suspend')]));
        }
      }
      if (this.#failure) throw ENDED;
    } finally {
      this.#pending.delete(name);
      ignoreCancel?.();
    }
  }

  /** Whether a stored outcome can be used without telling the proxy. */
  #canReplay(): boolean {
    return !this.#failure && !this.#update && this.session.isSettled;
  }

  /** A step of a race has no `order` of its own. */
  async step<R>(plan: StepPlan<R>, order: Order = { seen: 0 }): Promise<R> {
    if (plan.limit || plan.child) this.#checkMayQueue(plan);
    if (this.#steps.has(plan.name)) this.abort(new TypeError(`the job runs the step "${plan.name}" twice at once; give each its own name`));
    const misuse = this.#replay.misuse('steps', plan.name);
    if (misuse) this.abort(misuse);
    this.#steps.add(plan.name);
    try {
      // Another branch may have been using the proxy when this step was called.
      const stored = this.#transactionOf(this.caller).isEmpty ? this.#replay.result(plan.name) : undefined;
      while (stored && (await this.session.awaitCalls()));
      // The changes since the call must not go along with a stored step, because the owner would discard them (rule W23).
      const isReplayed = stored && !this.#failure;
      if (isReplayed) order.turn = stored.turn;
      const result = await (isReplayed ? this.decodeResult(plan.name, bodyOf(stored), plan) : plan.limit || plan.child ? this.#runQueued(plan, order) : this.#runTries(plan, order));
      this.#replay.noteEnded('steps', plan.name);
      return result;
    } finally {
      this.#steps.delete(plan.name);
    }
  }

  #checkMayQueue<R>({ name, child }: StepPlan<R>): void {
    const caller = this.caller;
    if (!caller) return;
    const limited = `the step "${name}" has a limit, and could deadlock inside another step; put the limit on the outer step`;
    const error = excuse(new TypeError(child ? `the child "${name}" is run inside a step; run it from the job's own code` : limited));
    // An action that catches the error must not store a result without this step.
    for (let outer: Try | undefined = caller; outer; outer = outer.caller) outer.transaction.failure ??= { error };
    this.abort(error);
  }

  /** Runs the tries of a step that has a limit or a child. */
  async #runQueued<R>(plan: StepPlan<R>, order: Order): Promise<R> {
    this.#limited++;
    try {
      return await this.#runTries(plan, order);
    } catch (error) {
      // Other steps may keep the attempt running for long, before its end would free the place. If this fails, so does the next request.
      if (error === ENDED && !this.session.controller.isAborted && isValidName(plan.name)) await this.session.leaveLimit(this.path('steps', plan.name)).catch(() => {});
      throw error;
    } finally {
      clearTimeout(this.#lingering);
      const stopLingering = () => {
        this.#lingering = undefined;
        this.#notify();
      };
      this.#lingering = --this.#limited > 0 ? setTimeout(stopLingering, ADMISSION_MS).unref() : undefined;
    }
  }

  async #runTries<R>(plan: StepPlan<R>, order: Order): Promise<R> {
    const caller = this.caller;
    const cancel = plan.race?.lost ?? caller?.cancelled;
    for (let isFirst = true; ; isFirst = false) {
      if (!isFirst && this.#failure && !caller) throw ENDED;
      const runTry = (update?: Promise<void>) => this.#runTry(plan, { caller, cancel, order, update, isFirst });
      const outcome = await (plan.isUpdate ? this.#asUpdate(runTry) : runTry());
      if (outcome === 'lost') throw raceIsOver();
      if (outcome === 'pending') await this.#idle(plan.name, caller, cancel);
      if (outcome === 'early') await sleep(EARLY_MS);
      if (typeof outcome === 'string' && !caller) await this.#beforeAskingAgain();
      if (typeof outcome === 'string') continue;
      if ('result' in outcome) return outcome.result;
      this.#raised.delete(plan.name);
      this.#raised.set(plan.name, outcome);
      throw outcome.error;
    }
  }

  #asUpdate<R>(work: (update: Promise<void>) => Promise<R>): Promise<R> {
    return this.#outsideUpdate(async () => {
      if (this.#failure) throw ENDED;
      let release = () => {};
      this.#update = new Promise((resolve) => (release = resolve));
      try {
        return await work(this.#update);
      } finally {
        this.#update = undefined;
        release();
      }
    });
  }

  /** Asks the proxy for a step's outcome, and runs its action if it has none. */
  async #runTry<R>(plan: StepPlan<R>, call: Call): Promise<{ result: R } | Raised | 'pending' | 'early' | 'retried' | 'lost'> {
    const { session, setup } = this;
    const { name, child, race } = plan;
    const further = plan.limit ?? child?.parameters;
    const { caller, cancel, order, update, isFirst } = call;
    const query = `?errors=true&tries=true&${race ? `race=${escape(race.name)}` : `seen=${order.seen}`}${further ? `&${further}` : ''}`;
    const begin = () => session[isFirst && !this.#holdsChanges(caller) ? 'beginStep' : 'askAgain'](this.#transactionOf(caller), this.path('steps', name) + query, child?.argument);
    this.#due.forget(name);
    const begun = await (this.#beginWithPermit(plan, order) ?? this.#send(begin, cancel, update));
    order.turn = begun.turn;
    if (begun.status === PENDING) return 'pending';
    if (begun.status === EARLY) return 'early';
    if (begun.status === LOST) return 'lost';
    if (begun.status === STORED) return { result: await this.decodeResult(name, bodyOf(begun), plan) };
    if (begun.status === FAILED) return { error: await this.decode(bodyOf(begun), { decode: loadError }) };
    const current = new Try(session, String(bodyOf(begun)), caller, update);
    try {
      const result = await this.#actInSpan(current, plan, cancel);
      cancel?.throwIfAborted();
      const stored = this.encode(name, result, plan.codec, setup.version);
      current.hasResult = true;
      const path = `/steps/${name}${this.#permits ? '?next=true' : ''}`;
      const reply = await this.#send(() => session.finishTry(current.transaction, path, stored, !race && !this.#failure && !this.#hasReturned), cancel, update);
      order.turn = reply.turn;
      current.hasResult = reply.status !== LOST;
      if (reply.status === LOST) return 'lost';
      if (reply.status === PERMITTED && this.#open === 1) this.#permits?.grant(String(bodyOf(reply)));
      if (reply.status !== CONFLICT) return { result };
      throw new StepConflict(`the step "${name}" cannot store its changes, because what it has read is outdated; in steps that run in parallel or for long, change the entity with updateOnce()`);
    } catch (error) {
      current.hasResult = false;
      current.transaction.isClosed = true;
      return await this.#report(current, plan, error, call).finally(() => this.#discard(current));
    }
  }

  /** The reply that the proxy would give to the beginning of a step, if a permit proves that. */
  #beginWithPermit<R>({ name, policy, timeout, retry, limit, child, isUpdate }: StepPlan<R>, { seen }: Order): Reply | undefined {
    const id = this.#permits?.take(name);
    // Only a request can tell the owner that the job acts on an error.
    if (id === undefined || seen > 0 || policy || timeout || retry || limit || child || isUpdate) return undefined;
    // A step in a race or inside another is never the only open operation.
    if (this.#open > 1 || !this.#canReplay() || this.#replay.result(name)) return undefined;
    return isValidName(name) ? { status: BEGUN, text: `${id} 1` } : undefined;
  }

  #actInSpan<R>(current: Try, plan: StepPlan<R>, cancel: AbortSignal | undefined): Promise<R> {
    cancel?.throwIfAborted();
    return inSpanOfTry(plan.name, current.number, this.setup.attributes, async (end) => {
      try {
        const result = await this.#act(current, plan, cancel);
        end(cancel?.aborted ? 'stopped' : 'succeeded');
        return result;
      } catch (error) {
        const isCutOff = cancel?.aborted || this.session.controller.isAborted || causes(error).has(ENDED) || isInterrupted(error);
        end(error === NOT_YET ? 'waiting' : isCutOff ? 'stopped' : 'failed', error);
        throw error;
      }
    });
  }

  async #act<R>(current: Try, plan: StepPlan<R>, cancel: AbortSignal | undefined): Promise<R> {
    const { session } = this;
    this.#actions++;
    const [turn, hadChanges] = [this.#turns.next, session.own.hasChanges];
    const action: StepPlan<R>['action'] = async (...parameters) => {
      const result = await plan.action(...parameters);
      // Later attempts skip this action, and so would never finish the steps that it has not awaited.
      if (current.hasNested) await this.#untilQuiet(() => current.nested === 0);
      current.rejections.check();
      return result;
    };
    try {
      // A loser must release the lock at once, even if it ignores its signal.
      const result = await (cancel || plan.timeout !== undefined
        ? current.runLimited({ ...plan, action }, cancel ?? session.controller.signal, () => void this.#discard(current))
        : current.run(action));
      const updates = session.updatesOf(current.transaction);
      if (updates) await updates;
      session.checkLosses(current.transaction);
      return result;
    } finally {
      this.#actions--;
      // Without an outcome meanwhile, the job's own code has had no reason to run.
      session.own.mayBelongToTry ||= !hadChanges && !session.own.isEmpty && !session.own.isLocked && turn === this.#turns.next;
      if (current.nested > 0) this.#blocked--;
      current.isRunning = false;
      current.rejections.close();
      this.#notify();
    }
  }

  /** If the rollback fails, so does the attempt's next request. The changes are not committed in either case. */
  async #discard(ended: Try): Promise<void> {
    while (this.#update && this.#update !== ended.update) await this.#update;
    await this.session.discardTry(ended.transaction).catch(() => {});
  }

  /** Reports the error of a try. Returns what the job is to get. */
  async #report<R>(failed: Try, plan: StepPlan<R>, error: unknown, { cancel, order }: Call): Promise<Raised | 'retried' | 'lost'> {
    const { session } = this;
    cancel?.throwIfAborted();
    // A failed use of the entity is no error of the action, and the rollback would hide it.
    await this.orAbort(() => session.checkCalls(failed.transaction));
    // The job must not take a cancellation for a failure of the outside service.
    if (causes(error).has(ENDED) || session.controller.isAborted || isExcused(error)) this.abort(error);
    // The owner stores the error with the request for the next step.
    this.#permits = undefined;
    const [parameters, body] = await this.orAbort(() => [
      retryParameters(plan, error, failed.number),
      error === NOT_YET ? '' : storeError(error),
    ] as const);
    const path = `/steps/${plan.name}/error${parameters && `?${parameters}`}`;
    const { status, turn } = await this.#send(() => session.failTry(failed.transaction, path, body), cancel, failed.update);
    order.turn = turn;
    if (status === PENDING) return 'retried';
    if (status === LOST) return 'lost';
    return this.orAbort(() => ({ error: loadError(body, error), original: error }));
  }

  async wait(resource: string, name: string, time: () => string | undefined, order: Order, { body, start }: RaceRequest = {}): Promise<Reply> {
    const { session } = this;
    const caller = this.caller;
    const cancel = caller?.cancelled;
    const path = `${this.#beginWait(resource, name, time)}&seen=${order.seen}`;
    let reply = (this.#canReplay() && this.#replay.wait(resource, name)) || undefined;
    try {
      this.#due.forget(WAIT + name);
      reply ??= await this.#send(() => session[this.#holdsChanges(caller) ? 'askAgain' : 'wait'](this.#transactionOf(caller), path, body), cancel);
      for (let isDecided; reply.status === PENDING || reply.status === EARLY; ) {
        await (reply.status === EARLY ? sleep(EARLY_MS) : this.#idle(WAIT + name, caller, cancel, (isDecided ??= start?.())));
        if (!caller) await this.#beforeAskingAgain();
        if (this.#failure) throw ENDED;
        this.#due.forget(WAIT + name);
        reply = await this.#send(() => session.askAgain(this.#transactionOf(caller), path, body), cancel);
      }
    } catch (error) {
      if (error !== ENDED && reply) this.#send(() => session.abandonWait(name)).catch(() => {});
      throw error;
    } finally {
      this.#due.waits.delete(WAIT + name);
    }
    this.#replay.noteEnded(resource, name);
    order.turn = reply.turn;
    return reply;
  }

  /** Opens a wait, and returns its path. */
  #beginWait(resource: string, name: string, time: () => string | undefined): string {
    try {
      if (this.#due.waits.has(WAIT + name)) {
        throw excuse(new TypeError(`the job waits for "${name}" twice at once; give each wait its own name, and take the events of one name in one branch`));
      }
      const misuse = this.#replay.misuse(resource, name);
      if (misuse) throw misuse;
      this.#due.waits.add(WAIT + name);
      this.#permits?.take(name);
      const parameters = [time(), this.setup.hasReplay && resource === 'events' && `skip=${this.#replay.eventCount(name)}`, 'poll=true'].filter(Boolean).join('&');
      return `${this.path(resource, name)}?${parameters}`;
    } catch (error) {
      return this.abort(error);
    }
  }

  /** Declines a job that a newer program has begun, and announces a version that the owner does not know. Only that allows new steps in a replay. */
  async #agreeOnVersion(): Promise<void> {
    const { begunVersion, version } = this.setup;
    if (begunVersion !== undefined && begunVersion > version) {
      throw excuse(new FunkError(501, `the job has begun under a newer version (${begunVersion}; this program has ${version}); finish the rollout`));
    }
    if (version > (begunVersion ?? 1)) await request('PUT', `${this.session.url}/version`, { body: String(version) });
  }

  /** Returns when the handler and all steps have ended, or the job waits. `id` names the job within this process. */
  async run(id: string, handler: () => unknown, mayGiveUp: boolean): Promise<void> {
    const { session } = this;
    const { signal } = session.controller;
    await stopped.get(id);
    await this.#agreeOnVersion();
    if (this.setup.hasReplay && !signal.aborted) await this.#replay.load(session.url);
    signal.throwIfAborted();
    signal.addEventListener('abort', () => {
      this.fail(signal.reason);
      if (this.#actions > 0 && !session.isSuspended) stopped.set(id, this.#until(() => this.#actions === 0, MAX_OVERLAP_WAIT_MS).then(() => void stopped.delete(id)));
    });
    const stopCatching = catchRejectionsOfJobs();
    try {
      await this.#runHandler(handler, mayGiveUp);
    } finally {
      stopCatching();
      for (const error of this.#rejections.close()) if (this.#failure && !signal.aborted) console.error(error);
    }
  }

  async #runHandler(handler: () => unknown, mayGiveUp: boolean): Promise<void> {
    const { session } = this;
    this.orAbort(handler).then(() => {
      this.#hasReturned = true;
      this.#notify();
    }, () => {});
    await this.#untilQuiet(() => session.isSuspended || !!this.#failure || (this.#hasReturned && this.#open === 0));
    if (session.isSuspended) return;
    if (!this.#failure) await this.orAbort(() => this.#rejections.check()).catch(() => {});
    this.#hasSucceeded = !this.#failure;
    if (!this.#failure) return;
    const { error } = this.#failure;
    if (!session.controller.isAborted) await this.#reportFailure(error, mayGiveUp);
    throw error;
  }

  /** Lets the running steps end, and tells the proxy which of their errors have ended the attempt. */
  async #reportFailure(error: unknown, mayGiveUp: boolean): Promise<void> {
    const { session } = this;
    const { signal } = session.controller;
    // Giving up is a deliberate end, so what the job has done before it takes effect.
    const commits = mayGiveUp && !this.#hasReturned && !(error instanceof Unstorable) && reasonToGiveUp(error) !== undefined;
    await this.#outsideUpdate(async () => {
      if (session.own.hasChanges) await session.end(commits ? 'commit' : 'rollback', session.own);
    }).catch((failure: unknown) => {
      if (commits) throw failure;
    });
    await this.#until(() => this.#open === 0 || session.isSuspended || signal.aborted);
    const unhandled = causes(error);
    const steps: string[] = [];
    for (const [name, raised] of [...this.#raised].reverse()) {
      if (!unhandled.has(raised.error)) continue;
      steps.push(name);
      // The original may wrap the error of a step inside this one, or a `GiveUp` that was too large to store.
      if (raised.original) causes(raised.original).forEach((cause) => unhandled.add(cause));
    }
    const reason = mayGiveUp ? [...unhandled].map(reasonToGiveUp).find(Boolean) : undefined;
    // A job that has given up may be resumed, and must then run these steps again.
    const reports = steps.map((name) => operation('DELETE', `/steps/${name}/error`));
    // As bytes, because the cut may split a surrogate pair.
    const text = Buffer.from(reason?.slice(0, MAX_REASON_CHARACTERS) ?? '');
    if (reason !== undefined) reports.push(operation('POST', error instanceof Unstorable ? '/fail?keep=true' : '/fail', text));
    if (reports.length === 0 || signal.aborted || session.isSuspended) return;
    await session.abort();
    // The rollback clears an error, which would fail the next operation.
    await run(session.url, [operation('POST', '/rollback'), ...reports]);
  }

  /** After the response: stops what the attempt has left running. */
  cutOff(): void {
    this.#due.stop();
    if (this.#open > 0) this.session.controller.abort(new DOMException('this attempt of the job has ended', 'AbortError'));
  }
}
