// The running steps of a pending race. They report their outcomes one at a time, so that a loser commits nothing.

export class Contest {
  readonly #controllers = new Map<string, AbortController>();
  #isOver = false;
  /** Set while the race may have been decided: during its request, and after the outcome of one of its steps. */
  #held: { promise: Promise<void>; resolve(): void } | undefined;

  /** Aborts when this step has lost. */
  signalOf(step: string): AbortSignal {
    const controller = new AbortController();
    this.#controllers.set(step, controller);
    return controller.signal;
  }

  /** Holds the outcomes of steps back until `release`. */
  hold(): void {
    if (this.#held || this.#isOver) return;
    let resolve = () => {};
    this.#held = { promise: new Promise((own) => (resolve = own)), resolve };
  }

  /** The race has no winner yet. */
  release(): void {
    this.#held?.resolve();
    this.#held = undefined;
  }

  /** Sends the outcome of a try in its turn. `send` must check whether it has lost meanwhile. */
  async report<R>(send: () => Promise<R>, endsStep: (reply: R) => boolean): Promise<R> {
    while (this.#held) await this.#held.promise;
    this.hold();
    const reply = await send();
    if (!endsStep(reply)) this.release();
    return reply;
  }

  /** Cancels all steps but the winner. */
  end(winner?: string, reason: unknown = new DOMException('the race is over', 'AbortError')): void {
    this.#isOver = true;
    for (const [step, controller] of this.#controllers) if (step !== winner) controller.abort(reason);
    this.release();
  }
}
