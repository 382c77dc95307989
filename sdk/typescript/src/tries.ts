// One try of a step: its action, its transaction, and its cancellation (rule W13).
import { AsyncLocalStorage } from 'node:async_hooks';
import { setMaxListeners } from 'node:events';
import { PlatformError } from './error.js';
import { reasonToGiveUp, StepTimeout } from './failures.js';
import { Rejections } from './ignored.js';
import type { Reading } from './results.js';
import type { Invocation } from './runs.js';
import type { Session } from './session.js';
import { Transaction } from './transaction.js';

/** A longer delay would overflow, and fire at once. */
const MAX_TIMEOUT_MS = 2 ** 31 - 1;
/** A year. The delay may come from a server's `Retry-After`. */
const MAX_DELAY_SECONDS = 365 * 86_400;

type Promised<R> = R | Promise<R>;

export interface StepPlan<R> extends Reading<R> {
  name: string;
  action: (id: string, signal: AbortSignal) => Promised<R>;
  /** The parameters of its policy for retries, if it has one. */
  policy?: string | undefined;
  /** The parameters of its limit, if it has one. */
  limit?: string | undefined;
  /** The child that it runs, if it has one. */
  child?: Invocation | undefined;
  /** The timeout of each try, in seconds. */
  timeout?: number | undefined;
  retry?: ((error: unknown, tryNumber: number) => boolean | number) | undefined;
  /** Whether it is an `updateOnce`. No other branch commits while it runs. */
  isUpdate?: boolean;
  /** The race in which it competes, and a signal that aborts when it has lost. */
  race?: { name: string; lost: AbortSignal };
  /** Whether its policy does not apply to an error. */
  isFinal?: (error: unknown) => boolean;
}

const inside = new AsyncLocalStorage<Try>();

/** The try of this session in which the calling code has begun. It may have ended. */
export function enclosingTry(session: Session): Try | undefined {
  const found = inside.getStore();
  return found?.session === session ? found : undefined;
}

export const tryHasEnded = () => new PlatformError(410, 'this try of the step has ended, and can no longer use the entity; await all its work, and stop when its signal aborts');

export const raceIsOver = () => new DOMException('the race is over', 'AbortError');

/** Calls `listener` when the signal aborts, until the result is called. */
export function whenAborted(signal: AbortSignal, listener: () => void): () => void {
  // Each parallel step adds one.
  setMaxListeners(0, signal);
  signal.addEventListener('abort', listener);
  return () => signal.removeEventListener('abort', listener);
}

export class Try {
  readonly id: string;
  readonly number: number;
  /** How the step's child has ended, if it has one. */
  readonly outcome: string;
  readonly transaction: Transaction;
  /** Set if it can be cancelled before its attempt ends. That cancels the steps and waits inside it too. */
  cancelled: AbortSignal | undefined;
  /** Whether its action has neither ended nor been abandoned. */
  isRunning = true;
  /** Whether its action has returned, and its changes were not discarded. */
  hasResult = false;
  /** How many steps and waits its action has open. */
  nested = 0;
  /** Whether it has ever had one. */
  hasNested = false;
  readonly rejections = new Rejections();

  constructor(
    readonly session: Session,
    /** The proxy's reply to the beginning of the step. */
    begun: string,
    /** The try whose action has called the step. */
    readonly caller: Try | undefined,
    /** Set if it is an `updateOnce`. It resolves at its end. */
    readonly update: Promise<void> | undefined,
  ) {
    const [line = '', outcome = ''] = begun.split('\n');
    const [id = '', number] = line.split(' ');
    this.outcome = outcome;
    this.id = id;
    this.number = Number(number);
    this.transaction = new Transaction(id);
  }

  /** Runs an action. Without a `signal` it gets only the id, because it may have a second parameter of its own. */
  run<R>(action: StepPlan<R>['action'], signal?: AbortSignal): Promised<R> {
    return signal ? inside.run(this, action, this.id, signal) : inside.run(this, action as (id: string) => Promised<R>, this.id);
  }

  /**
   * Runs an action until it ends or times out. After a timeout, also that of an enclosing step, nothing waits for it any more.
   *
   * `onCancel` is called if `cancel` aborts meanwhile.
   */
  runLimited<R>({ name, action, timeout, race }: StepPlan<R>, cancel: AbortSignal, onCancel: () => void): Promise<R> {
    const controller = new AbortController();
    this.cancelled = controller.signal;
    let timer: NodeJS.Timeout | undefined;
    let ignoreCancel: () => void;
    const ended = new Promise<R>((resolve, reject) => {
      const stop = (reason: unknown) => {
        // First, so that the action's listeners cannot write.
        this.transaction.isClosed = true;
        if (reason instanceof StepTimeout) reject(reason);
        controller.abort(reason);
      };
      ignoreCancel = whenAborted(cancel, () => {
        stop(cancel.reason);
        onCancel();
      });
      if (timeout !== undefined) timer = setTimeout(() => stop(new StepTimeout(`the step "${name}" has timed out after ${timeout} s`)), Math.min(timeout * 1000, MAX_TIMEOUT_MS)).unref();
      Promise.resolve(this.run(action, race || timeout !== undefined ? controller.signal : undefined)).then(resolve, reject);
    });
    return ended.finally(() => {
      clearTimeout(timer);
      ignoreCancel();
    });
  }
}

function parameterOf(decision: unknown): string {
  if (typeof decision === 'boolean') return `retry=${decision}`;
  if (typeof decision === 'number' && !Number.isNaN(decision)) return `delay=${Math.min(Math.max(decision, 0), MAX_DELAY_SECONDS).toFixed(3)}`;
  // Its rejection would end the process.
  if (decision instanceof Promise) decision.catch(() => {});
  throw new TypeError(`it must return false, true or seconds, not ${String(decision)}`);
}

/** The parameters with which the error of a try is reported. Without any, the step is not retried by itself. */
export function retryParameters<R>({ name, policy, retry, isFinal }: StepPlan<R>, error: unknown, tryNumber: number): string {
  if (reasonToGiveUp(error) !== undefined || isFinal?.(error)) return '';
  if (!retry) return policy ?? '';
  let parameter = 'retry=true';
  try {
    parameter = parameterOf(retry(error, tryNumber));
  } catch (mistake) {
    // The try must still count, or `attempts` would never run out.
    console.error(`retry() of the step "${name}" has failed, so the step gets its usual backoff:`, mistake);
  }
  return policy ? `${policy}&${parameter}` : parameter;
}
