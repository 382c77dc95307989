// Node ends the process after a rejection that nothing handles. A write that fails must be loud, but other keys must not suffer.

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

/** The same promise, but if the caller ignores it, its failure is logged. */
export function logIfIgnored<T>(promise: Promise<T>): Promise<T> {
  const watched = new Watched<T>((resolve, reject) => promise.then(resolve, reject));
  void Promise.prototype.then.call(watched, undefined, (error) => setImmediate(() => watched.isAwaited || console.error(error)));
  return watched;
}
