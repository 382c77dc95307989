// Node ends the process after a rejection that nothing handles. A failure must be loud, but other keys must not suffer.
import { running } from './calls.js';

class Watched<T> extends Promise<T> {
  isAwaited = false;

  static override get [Symbol.species]() {
    return Promise;
  }

  override then<A = T, B = never>(fulfilled?: ((value: T) => A | PromiseLike<A>) | null, rejected?: ((error: unknown) => B | PromiseLike<B>) | null): Promise<A | B> {
    this.isAwaited = true;
    return super.then(fulfilled, rejected);
  }
}

/** The rejected promises that the program has given a handler after Node had reported them. */
const handledLate = new WeakSet<Promise<unknown>>();

/** The rejections in a job's own code, or in one try. The code may still await them, so they are judged when it ends. */
export class Rejections {
  readonly #errors = new Map<Promise<unknown>, unknown>();
  #isClosed = false;

  add(promise: Promise<unknown>, error: unknown): void {
    if (this.#isClosed) logUnlessAwaited(promise, error);
    else this.#errors.set(promise, error);
  }

  /** Returns the errors that nothing has observed. Later ones are logged. */
  close(): unknown[] {
    this.#isClosed = true;
    const errors = [...this.#errors].filter(([promise]) => !isObserved(promise)).map(([, error]) => error);
    this.#errors.clear();
    return [...new Set(errors)];
  }

  /** Closes it, and throws the errors that nothing has observed. */
  check(): void {
    const errors = this.close();
    if (errors.length > 0) throw errors.length === 1 ? errors[0] : new AggregateError(errors, 'nothing has awaited these errors');
  }
}

export const isObserved = (promise: Promise<unknown>) => (promise instanceof Watched ? promise.isAwaited : handledLate.has(promise));
const logUnlessAwaited = (promise: Promise<unknown>, error: unknown) => void setImmediate(() => isObserved(promise) || console.error(error));

/** The same promise, but if the caller ignores it, its failure fails the calling job or try. Anywhere else it is logged. */
export function reportIfIgnored<T>(promise: Promise<T>): Promise<T> {
  const watched = new Watched<T>((resolve, reject) => promise.then(resolve, reject));
  void Promise.prototype.then.call(watched, undefined, (error) => {
    const rejections = running.getStore()?.attempt?.rejections;
    if (rejections) rejections.add(watched, error);
    else logUnlessAwaited(watched, error);
  });
  return watched;
}

/** Node calls this in the asynchronous context of the promise. */
function onUnhandled(error: unknown, promise: Promise<unknown>): void {
  const rejections = running.getStore()?.attempt?.rejections;
  if (rejections) return rejections.add(promise, error);
  if (process.listenerCount('unhandledRejection') > 1) return;
  // The promise is not a job's, so Node must treat it as if this listener did not exist.
  process.off('unhandledRejection', onUnhandled);
  void Promise.reject(error);
  setImmediate(() => attempts > 0 && listen());
}

const onHandled = (promise: Promise<unknown>) => void handledLate.add(promise);

/** How many attempts are running. */
let attempts = 0;

function listen(): void {
  process.off('unhandledRejection', onUnhandled).on('unhandledRejection', onUnhandled);
}

/** Until the result is called, jobs also get the rejections of their own promises, as from `items.forEach(async ...)`. */
export function catchRejectionsOfJobs(): () => void {
  if (attempts++ === 0) {
    listen();
    process.on('rejectionHandled', onHandled);
  }
  return () => void (--attempts === 0 && process.off('unhandledRejection', onUnhandled).off('rejectionHandled', onHandled));
}
