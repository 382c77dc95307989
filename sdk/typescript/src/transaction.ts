// What the SDK holds of one open transaction: its unsent writes, its value, and its callbacks.
import { PlatformError } from './error.js';
import type { Stored } from './protocol.js';

/** Far more than a transaction may have. It only keeps a runaway loop from taking all memory. */
const MAX_BUFFERED_CHARACTERS = 16 << 20;

/** A session has one of its own, and a job has another for each try of a step (rule W13). It begins anew after each commit or rollback. */
export class Transaction {
  /** Whether it has used the URL, so that the key may be locked. */
  isLocked = false;
  /** How many commits its session had sent by then. */
  commitsBeforeLock = 0;
  hasSentWrites = false;
  /** How many of its requests are in flight, apart from those for steps and waits. */
  requests = 0;
  /** Whether its writes may come from a callback that has lost the context of its step. */
  mayBelongToTry = false;
  /** How often it has been committed or rolled back. */
  ends = 0;
  /** How many replacements of the value have been requested, and the number of the last that has taken effect. A deletion is one too. */
  readonly replacements = { requested: 0, applied: 0 };
  /** Replaced at each end, so that a late reply cannot fill the next one's. */
  cache: {
    /** `null`: the key has no value. */
    value?: Stored | null;
    /** Whether a read of the value has been sent. */
    isRequested?: boolean;
  } = {};
  /** Updates that wait for the value, and signals that wait for their reply. The transaction ends only after them. */
  readonly updates = new Set<Promise<unknown>>();
  readonly afterCommit: (() => unknown)[] = [];
  /** The results of the signals that have not been accepted, each with the text of its refusal. */
  readonly refusals = new Map<Promise<boolean>, string>();
  /** The error of a call. Later calls share it, until a rollback. */
  failure: { error: unknown } | undefined;
  /** Whether its try has ended. */
  isClosed = false;
  #buffer: string[] = [];
  #bufferedCharacters = 0;
  /** Where the buffer has the writes of the last `writeValue`, so that the next can replace them if they are still the last. */
  #valueWrites: { start: number; end: number } | undefined;

  constructor(
    /** The id of the step, if it belongs to a try. */
    readonly step?: string,
  ) {}

  get hasChanges(): boolean {
    return this.#buffer.length > 0 || this.hasSentWrites || this.updates.size > 0;
  }

  /** Whether a commit would have nothing to do. */
  get isEmpty(): boolean {
    return !this.isLocked && !this.hasChanges && this.afterCommit.length === 0;
  }

  /** Keeps the transaction from ending before this promise. */
  include(update: Promise<unknown>): void {
    const remove = () => this.updates.delete(update);
    this.updates.add(update);
    update.then(remove, remove);
  }

  push(operations: string[]): void {
    const characters = operations.reduce((sum, { length }) => sum + length, 0);
    if (this.#bufferedCharacters + characters > MAX_BUFFERED_CHARACTERS) {
      throw new PlatformError(413, 'the changes exceed what one transaction may have; commit them in parts');
    }
    this.#bufferedCharacters += characters;
    for (const operation of operations) this.#buffer.push(operation);
  }

  /** `writes` store the value and its terms. */
  writeValue(writes: string[]): void {
    const replaced = this.#valueWrites?.end === this.#buffer.length ? this.#valueWrites : undefined;
    this.push(writes);
    if (replaced) this.#bufferedCharacters -= this.#buffer.splice(replaced.start, replaced.end - replaced.start).join('').length;
    this.#valueWrites = { start: this.#buffer.length - writes.length, end: this.#buffer.length };
  }

  /** Removes the unsent writes, for the caller to send. */
  take(): string[] {
    this.hasSentWrites ||= this.#buffer.length > 0;
    this.#bufferedCharacters = 0;
    this.#valueWrites = undefined;
    return this.#buffer.splice(0);
  }

  /** Begins anew, and returns what a commit has to send and to run. */
  end(): { writes: string[]; callbacks: (() => unknown)[] } {
    const ended = { writes: this.take(), callbacks: this.afterCommit.splice(0) };
    this.ends++;
    this.cache = {};
    this.isLocked = this.hasSentWrites = this.mayBelongToTry = false;
    return ended;
  }

  /** Takes over all that another has, which has not used the URL. */
  absorb(other: Transaction): void {
    if (other.isEmpty) return;
    if (other.cache.value !== undefined) this.cache.value = other.cache.value;
    const { writes, callbacks } = other.end();
    this.push(writes);
    for (const callback of callbacks) this.afterCommit.push(callback);
  }
}
