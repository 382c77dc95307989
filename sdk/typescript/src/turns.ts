// Hands the outcomes of steps and waits to a job in the order in which the owner has numbered them (rule W30).
import { setImmediate } from 'node:timers/promises';
import { isObserved } from './ignored.js';

/** How long outcomes wait for an earlier one that the job has not asked for. Newer code may never ask. */
const MAX_GAP_MS = 1000;

/** The place of a step, a wait or a race in that order. */
export interface Order {
  /** When it was called, the job knew no error from this turn on. */
  readonly seen: number;
  /** The number of its outcome, if that has one. */
  turn?: number | undefined;
}

export class Turns {
  #next = 0;
  /** The outcomes that wait, by their turns. */
  readonly #held = new Map<number, () => void>();
  /** The promises that reject, by their turns, until the job has got their errors. */
  readonly #errors = new Map<number, Promise<unknown>>();
  #seen = 0;
  #isScheduled = false;
  #gap: NodeJS.Timeout | undefined;
  #maxGapMs = MAX_GAP_MS;

  constructor(
    /** Returns once the requests in flight have ended, and whether there were any. */
    private readonly awaitCalls: () => Promise<boolean>,
    /** Returns a promise unless the job's own code is blocked, and has no changes left to commit. */
    private readonly settle: () => Promise<unknown> | undefined,
  ) {}

  /** The turn after the last error that the job has awaited. It cannot have acted on a later one (rule W6). */
  get seen(): number {
    for (const [turn, promise] of this.#errors) {
      if (turn < this.#next && isObserved(promise)) this.#seen = Math.max(this.#seen, turn + 1);
      if (turn < this.#seen) this.#errors.delete(turn);
    }
    return this.#seen;
  }

  /** Rises with each outcome that the job gets. */
  get next(): number {
    return this.#next;
  }

  noteError(turn: number | undefined, promise: Promise<unknown>): void {
    if (turn !== undefined) this.#errors.set(turn, promise);
  }

  /** Resolves when the job has got all earlier outcomes. */
  take(turn: number | undefined): Promise<void> | undefined {
    if (turn === undefined || turn < this.#next) return undefined;
    this.#schedule();
    return new Promise((resolve) => this.#held.set(turn, resolve));
  }

  /** Holds nothing back any more. */
  release(): void {
    this.#next = Infinity;
    for (const resolve of this.#held.values()) resolve();
    this.#held.clear();
  }

  /** A tick that a microtask has queued runs after all microtasks. So each outcome reaches its code before the next, however many promises lie between. */
  #schedule(): void {
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    queueMicrotask(() => process.nextTick(() => this.#deliver()));
  }

  #deliver(): void {
    this.#isScheduled = false;
    const next = this.#next;
    const resolve = this.#held.get(next);
    const settled = resolve && this.settle();
    if (settled) {
      this.#isScheduled = true;
      void settled.then(() => process.nextTick(() => this.#deliver()));
    } else if (resolve) {
      clearTimeout(this.#gap);
      this.#gap = undefined;
      this.#held.delete(this.#next++);
      resolve();
      this.#schedule();
    } else if (this.#held.size > 0) {
      this.#gap ??= setTimeout(() => void this.#skip(next), this.#maxGapMs).unref();
    }
  }

  /** Gives up on a turn, unless the reply to a request in flight brings it. */
  async #skip(missing: number): Promise<void> {
    do await setImmediate();
    while (this.#next === missing && (await this.awaitCalls()));
    if (this.#next !== missing) return;
    this.#maxGapMs = 0;
    while (!this.#held.has(this.#next)) this.#next++;
    this.#schedule();
  }
}
