// The steps and waits of a job, and how its attempt ends (docs/building/steps.md).
import { AsyncLocalStorage } from 'node:async_hooks';
import { json, type Codec } from './codecs.js';
import type { Definition } from './definition.js';
import { Entity, time, type Origin, type When } from './entity.js';
import { logIfIgnored } from './ignored.js';
import { bodyOf, checkName, never, operation, requireV2, run, type Method, type Reply, type Stored } from './protocol.js';
import { checked } from './readback.js';
import type { Session } from './session.js';

/** The proxy keeps no more of a reason. */
const MAX_REASON_CHARACTERS = 1024;

/** Throw it, or an error with it as a `cause`, to make a job fail for good. The kind's `onJobFailed` gets the reason. */
export class GiveUp extends Error {
  override readonly name = 'GiveUp';
}

/** JSON, but an action may also return nothing. */
const resultJson: Codec<unknown> = {
  encode: (value) => (value === undefined ? '' : json.encode(value)),
  decode: (stored) => (stored.length === 0 ? undefined : json.decode(stored)),
};

/** The `updateOnce` whose change is running. */
const updating = new AsyncLocalStorage<Promise<void>>();

/**
 * The entity of a running job. Each step, wait and sleep has a name of its own, by which later attempts find its outcome.
 *
 * All of them commit the changes so far, and unlock the key. They reject only with an error of your own function. If the attempt ends in
 * any other way, as when it has to wait or the store fails, they never settle: no `catch` and no `finally` runs, and `signal` aborts.
 */
export class Job<T = unknown> extends Entity<T> {
  declare readonly jobName: string;
  readonly #session: Session;
  /** The steps and waits that have not settled. */
  readonly #unsettled = new Set<Promise<unknown>>();
  /** Set while an `updateOnce` needs the transaction for itself. */
  #update: Promise<void> | undefined;
  #hasEnded = false;
  /** Ends the attempt with an error. */
  #fail: (error: unknown) => void = () => {};

  /** @internal */
  constructor(session: Session, origin: Origin, definition: Definition<T>) {
    super(session, origin, definition);
    this.#session = session;
  }

  /**
   * Runs `action` and stores its result, unless an earlier attempt has stored one. Then it returns that.
   *
   * An action that fails or is cut off runs again, with the same `id`. Pass that to the outside service as an idempotency key.
   */
  step<R>(name: string, action: (id: string) => R | Promise<R>, codec = resultJson as Codec<NoInfer<R>>): Promise<R> {
    return this.#track(this.#step(name, action, codec, (send) => this.#inTurn(send)));
  }

  /** A step that changes the entity. Its result is committed with its changes, so they take effect exactly once. If it throws, they are discarded. */
  updateOnce<R>(name: string, change: (entity: Entity<T>) => R | Promise<R>, codec = resultJson as Codec<NoInfer<R>>): Promise<R> {
    return this.#track(
      this.#inTurn(async () => {
        let release = () => {};
        const update = (this.#update = new Promise((resolve) => (release = resolve)));
        const action = async () => {
          try {
            return await updating.run(update, change, this);
          } catch (error) {
            await this.#orEnd(() => this.#session.end('rollback'));
            throw error;
          }
        };
        try {
          return await this.#step(name, action, codec, (send) => send());
        } finally {
          this.#update = undefined;
          release();
        }
      }),
    );
  }

  /** The stored result of a step, if it has one. It runs nothing, and locks the key like any read. */
  result<R>(name: string, codec = resultJson as Codec<R>): Promise<R | undefined> {
    return this.#orEnd(async () => {
      const stored = await this.#session.read(this.#path('steps', name));
      return stored === null ? undefined : codec.decode(stored);
    });
  }

  /**
   * The value of the signal `name`, or `undefined` if the timeout has come first. That counts from the first attempt that gets here.
   *
   * If it has to wait, the attempt ends. The job later starts again from its first line.
   */
  waitFor<S>(name: string, timeout?: When, codec: Codec<S> = json): Promise<S | undefined> {
    return this.#wait(() => this.#path('waits', name) + (timeout === undefined ? '' : `?${time(timeout)}`), (stored) => codec.decode(stored));
  }

  /** Waits for a time, in the same way as `waitFor`. */
  sleep(name: string, when: When): Promise<void> {
    return this.#wait(() => `${this.#path('sleeps', name)}?${time(when)}`, () => {});
  }

  override commit(): Promise<void> {
    return logIfIgnored(this.#inTurn(() => this.#session.end('commit')));
  }

  override rollback(): Promise<void> {
    return logIfIgnored(this.#inTurn(() => this.#session.end('rollback')));
  }

  /**
   * Returns when the handler and its steps have ended, or a wait has begun.
   *
   * @internal
   */
  async run(handler: () => unknown): Promise<void> {
    const finish = async () => {
      await handler();
      while (this.#unsettled.size > 0) await Promise.allSettled(this.#unsettled);
    };
    try {
      await new Promise<void>((resolve, reject) => {
        [this.#session.onSuspend, this.#fail] = [resolve, reject];
        finish().then(resolve, reject);
      }).finally(() => (this.#hasEnded = true));
    } catch (error) {
      const reason = reasonToGiveUp(error);
      // The handler of a failure cannot give up.
      if (reason !== undefined && this.jobFailure === undefined && !this.signal.aborted) await this.#giveUp(reason);
      throw error;
    }
  }

  /**
   * After the response: stops what the attempt has left running.
   *
   * @internal
   */
  cutOff(): void {
    if (this.#unsettled.size > 0) this.#session.controller.abort(new DOMException('this attempt of the job has ended', 'AbortError'));
  }

  async #giveUp(reason: string): Promise<void> {
    await this.#session.abort();
    // As bytes, because the cut may split a surrogate pair. The rollback clears an error, which would fail the next operation.
    const fail = operation('POST', '/fail', Buffer.from(reason.slice(0, MAX_REASON_CHARACTERS)));
    await run(requireV2(this.#session.url, 'jobs that give up'), [operation('POST', '/rollback'), fail]);
  }

  async #step<R>(name: string, action: (id: string) => R | Promise<R>, codec: Codec<R>, schedule: (send: () => Promise<Reply>) => Promise<Reply>): Promise<R> {
    const send = (method: Method, body?: Stored) => schedule(() => this.#session.step(method, this.#path('steps', name), body));
    const begun = await this.#orEnd(() => send('POST'));
    if (begun.status === 200) return this.#orEnd(() => codec.decode(bodyOf(begun)));
    let result: R;
    try {
      result = await action(String(bodyOf(begun)));
    } catch (error) {
      // The job must not take a cancellation for a failure of the outside service.
      if (this.#hasEnded || this.signal.aborted) return this.#end(error);
      throw error;
    }
    await this.#orEnd(() => send('PUT', checked(codec).encode(result)));
    return result;
  }

  #wait<S>(path: () => string, decode: (stored: Stored) => S): Promise<S | undefined> {
    return this.#track(
      this.#orEnd(async () => {
        const reply = await this.#inTurn(() => this.#session.wait(path()));
        return reply.status === 200 ? decode(bodyOf(reply)) : undefined;
      }),
    );
  }

  #path(resource: string, name: string): string {
    requireV2(this.#session.url, 'steps and waits');
    return `/${resource}/${checkName(name)}`;
  }

  /** Runs what ends the transaction, but not in the middle of an `updateOnce`. */
  async #inTurn<R>(work: () => Promise<R>): Promise<R> {
    if (this.#update && this.#update === updating.getStore()) {
      return this.#end(new TypeError('updateOnce() is one transaction; move steps, waits, commit() and rollback() out of it'));
    }
    while (this.#update) await this.#update;
    return work();
  }

  /** An error ends the attempt. A job that caught it would continue as if a step had failed, or a wait were over. */
  async #orEnd<R>(work: () => R | Promise<R>): Promise<R> {
    if (this.#hasEnded) return never();
    try {
      const result = await work();
      return this.#hasEnded ? never() : result;
    } catch (error) {
      return this.#end(error);
    }
  }

  #end(error: unknown): Promise<never> {
    this.#hasEnded = true;
    this.#fail(error);
    return never();
  }

  #track<R>(step: Promise<R>): Promise<R> {
    const remove = () => this.#unsettled.delete(step);
    this.#unsettled.add(step);
    step.then(remove, remove);
    return logIfIgnored(step);
  }
}

function reasonToGiveUp(error: unknown): string | undefined {
  for (const seen = new Set(); error instanceof Error && !seen.has(error); error = error.cause) {
    if (error instanceof GiveUp) return error.message.trim() || 'the job has given up';
    seen.add(error);
  }
  return undefined;
}
