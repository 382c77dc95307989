// One attempt of a job: its steps and waits, which may run at once, and how it ends (docs/building/steps.md).
import { AsyncLocalStorage } from 'node:async_hooks';
import { setImmediate as nextTurn } from 'node:timers/promises';
import type { Codec } from './codecs.js';
import { FunkError } from './error.js';
import { causes, excuse, GiveUp, isExcused, loadError, reading, reasonToGiveUp, storeError } from './failures.js';
import { logIfIgnored } from './ignored.js';
import { bodyOf, checkName, never, operation, requireV2, run, type Method, type Reply, type Stored } from './protocol.js';
import { checked } from './readback.js';
import { Replay } from './replay.js';
import type { Session } from './session.js';

const [STORED, FAILED, PENDING] = [200, 203, 205];
/** The proxy keeps no more of a reason. */
const MAX_REASON_CHARACTERS = 1024;
const MAX_RESULT_BYTES = 512 << 10;
/** How often a wait asks for its outcome while steps keep the attempt running. */
const POLL_INTERVAL_MS = 100;
/** How long an attempt waits for the steps of one that was stopped. An action may ignore its signal, and hang. */
const MAX_OVERLAP_WAIT_MS = 30_000;

/** An action throws this to run again, although nothing has failed. */
export const NOT_YET = Symbol('not yet');

/** The step whose action is running, with the turn that it holds if it is an `updateOnce`, and the number of operations that it awaits. */
const inside = new AsyncLocalStorage<{ attempt: Attempt; id: string; update: Promise<void> | undefined; nested: number }>();
/** For each job of this process that was stopped during a step: the end of its actions. */
const stopped = new Map<string, Promise<void>>();

/** The id of the step of this session whose action is running. */
export function currentStep(session: Session): string | undefined {
  const step = inside.getStore();
  return step?.attempt.session === session ? step.id : undefined;
}

export interface StepPlan<R> {
  name: string;
  action: (id: string) => R | Promise<R>;
  codec: Codec<R>;
  /** The parameters of its policy for retries, if it has one. */
  policy?: string;
  /** Aborts when the step has lost its race. The job then has the transaction, and the outcome is dropped. */
  lost?: AbortSignal;
}

/** What an operation throws once its attempt has ended. The job never sees it. */
const ENDED = Symbol('ended');

export class Attempt {
  /** The steps and waits that have not ended, and how many of them are pending. */
  #open = 0;
  #pending = 0;
  #actions = 0;
  readonly #steps = new Set<string>();
  #wait: string | undefined;
  /** Set while an `updateOnce` needs the transaction for itself. */
  #update: Promise<void> | undefined;
  /** The last error of each step. */
  readonly #raised = new Map<string, unknown>();
  /** The errors that are about to be thrown. */
  readonly #throwing = new Set<{ at: number }>();
  readonly #replay = new Replay();
  #hasReturned = false;
  /** Once this is set, running steps still store their results, but no other begins. */
  #failure: { error: unknown } | undefined;
  /** Each is called when one of the fields above has changed. */
  readonly #listeners = new Set<() => void>();

  constructor(
    readonly session: Session,
    /** Whether the proxy stores the errors of steps, and has races. */
    private readonly hasWorkflows: boolean,
    /** Whether it has outcomes of earlier attempts. */
    private readonly hasReplay: boolean,
  ) {}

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

  /** Ends the attempt. A job that caught this error would continue as if a step had failed, or a wait were over. */
  abort(error: unknown): never {
    this.#failure ??= { error };
    this.#notify();
    throw ENDED;
  }

  async orAbort<R>(work: () => R | Promise<R>): Promise<R> {
    try {
      return await work();
    } catch (error) {
      return this.abort(error);
    }
  }

  requireWorkflows(): void {
    if (!this.hasWorkflows) this.abort(excuse(new FunkError(501, 'this needs funk proxy 0.1.3 or later on all nodes')));
  }

  path(resource: string, name: string): string {
    requireV2(this.session.url, 'steps and waits');
    return `/${resource}/${checkName(name)}`;
  }

  /** Runs an operation of the job. If the attempt ends meanwhile, the result never settles. */
  track<R>(work: () => Promise<R>): Promise<R> {
    const outer = inside.getStore();
    // The first operation that an action awaits takes the place of its step. It does settle, because that step has to end too.
    if (outer?.attempt === this) {
      if (outer.nested++ > 0) this.#open++;
      return logIfIgnored(work().finally(() => {
        if (--outer.nested > 0) this.#open--;
        this.#notify();
      }));
    }
    if (this.#failure) return never();
    this.#open++;
    const ended = work().finally(() => {
      this.#open--;
      this.#notify();
    });
    return logIfIgnored(ended.finally(() => this.#failure && never()));
  }

  /** Runs what ends the transaction, but not in the middle of an `updateOnce`. */
  async inTurn<R>(work: () => Promise<R>): Promise<R> {
    if (this.#update && this.#update === inside.getStore()?.update) {
      // The change may catch this error, and must not be committed then.
      void this.session.abort();
      this.abort(new TypeError('updateOnce() is one transaction; move steps, waits, commit() and rollback() out of it'));
    }
    while (this.#update) await this.#update;
    return work();
  }

  /** A retry would only repeat the action, so a result that cannot be stored ends the job. */
  encode<R>(name: string, result: R, codec: Codec<R>): Stored {
    try {
      const stored = checked(codec).encode(result);
      if (Buffer.byteLength(stored) <= MAX_RESULT_BYTES) return stored;
      throw new RangeError(`it has ${Buffer.byteLength(stored)} bytes; at most ${MAX_RESULT_BYTES} are allowed`);
    } catch (error) {
      return this.abort(new GiveUp(`the result of "${name}" cannot be stored: ${error instanceof Error ? error.message : String(error)}`));
    }
  }

  decode<R>(stored: Stored, codec: Pick<Codec<R>, 'decode'>): Promise<R> {
    return this.orAbort(() => reading(() => codec.decode(stored)));
  }

  /** Returns when a pending operation should ask again. Ends the attempt if all are pending. */
  async #idle(isDue = () => false): Promise<void> {
    const isIdle = () => this.#pending >= this.#open && !isDue() && !this.#failure;
    this.#pending++;
    this.#notify();
    try {
      do {
        await this.#until(() => isIdle() || (isDue() && !this.session.isInTransaction) || !!this.#failure, POLL_INTERVAL_MS);
        // A branch whose step has just ended may begin another, or read the entity first.
        do await nextTurn();
        while (await this.session.awaitCalls());
        if (this.#failure) throw ENDED;
        // The handler's last changes belong to the job's end, and the next attempt makes them again.
        if (isIdle() && this.#hasReturned) await this.orAbort(() => this.session.end('rollback'));
        if (isIdle()) await this.orAbort(() => this.session.wait('/suspend'));
        // Asking would commit the transaction of a running step.
      } while ((this.#actions > 0 || this.#hasReturned) && this.session.isInTransaction);
    } finally {
      this.#pending--;
    }
  }

  /** Whether a stored outcome can be used without telling the proxy. */
  #canReplay(): boolean {
    return !this.#failure && !this.#update && this.session.isSettled;
  }

  /** The stored result of a step, if that takes no request. */
  replayed<R>(name: string, codec: Codec<R>): Promise<R> | undefined {
    const stored = this.#replay.result(name);
    if (!stored || !this.#canReplay()) return undefined;
    this.#replay.noteEnded('steps', name);
    try {
      return Promise.resolve(codec.decode(bodyOf(stored)));
    } catch {
      // This ends the attempt.
      return this.track(() => this.decode(bodyOf(stored), codec));
    }
  }

  updateOnce<R>(plan: StepPlan<R>): Promise<R> {
    return this.inTurn(async () => {
      if (this.#failure) throw ENDED;
      let release = () => {};
      this.#update = new Promise((resolve) => (release = resolve));
      try {
        return await this.step(plan, this.#update);
      } finally {
        this.#update = undefined;
        release();
      }
    });
  }

  async step<R>(plan: StepPlan<R>, update?: Promise<void>): Promise<R> {
    if (plan.policy) this.requireWorkflows();
    if (this.#steps.has(plan.name)) this.abort(new TypeError(`the job runs the step "${plan.name}" twice at once; give each its own name`));
    const misuse = this.#replay.misuse('steps', plan.name);
    if (misuse) this.abort(misuse);
    this.#steps.add(plan.name);
    try {
      // Another branch may have been using the proxy when this step was called.
      const stored = this.#replay.result(plan.name);
      while (stored && (await this.session.awaitCalls()));
      const result = await (stored && this.#canReplay() ? this.decode(bodyOf(stored), plan.codec) : this.#retry(plan, update));
      this.#replay.noteEnded('steps', plan.name);
      return result;
    } catch (error) {
      this.#raised.set(plan.name, error);
      throw error;
    } finally {
      this.#steps.delete(plan.name);
    }
  }

  async #retry<R>({ name, action, codec, policy, lost }: StepPlan<R>, update?: Promise<void>): Promise<R> {
    const send = (method: Method, rest: string, body?: Stored) => {
      const commit = () => this.session.step(method, this.path('steps', name) + rest, body);
      return this.orAbort(() => (update ? commit() : this.inTurn(commit)));
    };
    for (;;) {
      const begun = await send('POST', this.hasWorkflows ? '?errors=true' : '');
      if (begun.status === STORED) return this.decode(bodyOf(begun), codec);
      if (begun.status === FAILED) throw await this.#inOrder(await this.decode(bodyOf(begun), { decode: (stored) => loadError(String(stored)) }));
      if (begun.status === PENDING) {
        await this.#idle();
        continue;
      }
      let result: R;
      let stored: Stored;
      try {
        lost?.throwIfAborted();
        result = await this.#act(action, String(bodyOf(begun)), update);
        lost?.throwIfAborted();
        stored = this.encode(name, result, codec);
      } catch (error) {
        lost?.throwIfAborted();
        // A failed use of the entity is no error of the action, and the rollback would hide it.
        await this.orAbort(() => this.session.checkCalls());
        if (update) await this.orAbort(() => this.session.end('rollback'));
        // The job must not take a cancellation for a failure of the outside service.
        if (error === ENDED || this.session.controller.signal.aborted || isExcused(error)) this.abort(error);
        if (!this.hasWorkflows) throw error;
        this.#replay.stop();
        const parameters = policy && reasonToGiveUp(error) === undefined ? `?${policy}` : '';
        const at = performance.timeOrigin + performance.now();
        const body = await this.orAbort(() => (error === NOT_YET ? '' : storeError(error, at)));
        const { status } = await (parameters ? send('PUT', `/error${parameters}`, body) : this.orAbort(() => this.session.report(`/steps/${name}/error`, body)));
        if (status === PENDING) continue;
        throw await this.#inOrder({ error, at });
      }
      await send('PUT', '', stored);
      return result;
    }
  }

  /** Holds an error back until other branches have got their stored results, and their earlier errors. */
  async #inOrder(failure: { error: unknown; at: number }): Promise<unknown> {
    this.#throwing.add(failure);
    do await nextTurn();
    while ((await this.session.awaitCalls()) || [...this.#throwing].some(({ at }) => at < failure.at));
    // Only after this error has reached its handler.
    setImmediate(() => this.#throwing.delete(failure));
    return failure.error;
  }

  /** Discards the open changes. If they may be those of a running step, that step must not store its result either. */
  async #discard(): Promise<void> {
    if (!this.session.hasChanges) return;
    if (this.#actions === 0) return this.session.end('rollback');
    await this.session.abort();
  }

  async #act<R>(action: (id: string) => R | Promise<R>, id: string, update?: Promise<void>): Promise<R> {
    this.#actions++;
    try {
      return await inside.run({ attempt: this, id, update, nested: 0 }, action, id);
    } finally {
      this.#actions--;
      this.#notify();
    }
  }

  /** `start` is called if the wait is pending. Its result says when to ask again at once. */
  wait(resource: string, name: string, time: () => string | undefined, body?: string, start?: () => () => boolean): Promise<Reply> {
    return this.orAbort(async () => {
      if (this.#wait !== undefined) {
        throw excuse(new TypeError(`the job waits for "${this.#wait}" and "${name}" at once; use job.race() for the first of them, or wait for one after the other`));
      }
      const misuse = this.#replay.misuse(resource, name);
      if (misuse) throw misuse;
      this.#wait = name;
      const replayed = this.#canReplay() ? this.#replay.wait(resource, name) : undefined;
      const parameters = [time(), this.hasReplay && resource === 'events' && `skip=${this.#replay.eventCount(name)}`, this.hasWorkflows && 'poll=true'].filter(Boolean).join('&');
      const path = this.path(resource, name) + (parameters && `?${parameters}`);
      for (let isDue; ; await this.#idle((isDue ??= start?.()))) {
        const reply = replayed ?? (await this.inTurn(() => this.session.wait(path, body)));
        if (reply.status === PENDING) continue;
        this.#wait = undefined;
        this.#replay.noteEnded(resource, name);
        return reply;
      }
    });
  }

  /** Returns when the handler and all steps have ended, or the job waits. `id` names the job within this process. */
  async run(id: string, handler: () => unknown, mayGiveUp: boolean): Promise<void> {
    const { session } = this;
    const { signal } = session.controller;
    await stopped.get(id);
    if (this.hasReplay && !signal.aborted) await this.#replay.load(session.url);
    signal.throwIfAborted();
    signal.addEventListener('abort', () => {
      this.#failure ??= { error: signal.reason };
      this.#notify();
      if (this.#actions > 0 && !session.isSuspended) stopped.set(id, this.#until(() => this.#actions === 0, MAX_OVERLAP_WAIT_MS).then(() => void stopped.delete(id)));
    });
    session.onSuspend = () => this.#notify();
    this.orAbort(handler).then(() => {
      this.#hasReturned = true;
      this.#notify();
    }, () => {});
    const hasEnded = () => session.isSuspended || !!this.#failure || (this.#hasReturned && this.#open === 0);
    // What follows a step that the handler has not awaited may begin another.
    do await this.#until(hasEnded).then(() => (this.#failure ? undefined : nextTurn()));
    while (!hasEnded());
    if (session.isSuspended || !this.#failure) return;
    const { error } = this.#failure;
    if (signal.aborted) throw error;
    await this.inTurn(() => this.#discard()).catch(() => {});
    await this.#until(() => this.#open === 0 || session.isSuspended || signal.aborted);
    const reason = mayGiveUp ? reasonToGiveUp(error) : undefined;
    const unhandled = [...this.#raised].filter(([, own]) => this.hasWorkflows && causes(error).has(own));
    // As bytes, because the cut may split a surrogate pair.
    const reports = reason === undefined ? unhandled.map(([name]) => operation('DELETE', `/steps/${name}/error`)) : [operation('POST', '/fail', Buffer.from(reason.slice(0, MAX_REASON_CHARACTERS)))];
    if (reports.length > 0 && !signal.aborted && !session.isSuspended) {
      await session.abort();
      // The rollback clears an error, which would fail the next operation.
      await run(requireV2(session.url, 'jobs that give up'), [operation('POST', '/rollback'), ...reports]);
    }
    throw error;
  }

  /** After the response: stops what the attempt has left running. */
  cutOff(): void {
    if (this.#open > 0) this.session.controller.abort(new DOMException('this attempt of the job has ended', 'AbortError'));
  }
}
