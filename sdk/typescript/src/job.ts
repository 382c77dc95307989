// The entity of a running job, with its steps and waits (docs/building/steps.md).
import { NOT_YET, type Attempt } from './attempt.js';
import { askOutcome, resultOf, type Outcome } from './calls.js';
import { json, type Codec } from './codecs.js';
import type { Definition } from './definition.js';
import { Entity, retries, time, type Origin, type RetryPolicy, type When } from './entity.js';
import { excuse } from './failures.js';
import { logIfIgnored } from './ignored.js';
import { keyText, type Key } from './keys.js';
import type { Kind } from './kind.js';
import { bodyOf, type Body } from './protocol.js';
import type { Session } from './session.js';

/** How a job asks for the end of another: for a second each time, at growing intervals. */
const POLL_SECONDS = 1;
const POLL_POLICY = { maxBackoff: 30 };

/** JSON, but an action may also return nothing. */
const resultJson: Codec<unknown> = {
  encode: (value) => (value === undefined ? '' : json.encode(value)),
  decode: (stored) => (stored.length === 0 ? undefined : json.decode(stored)),
};

/** The codec and the retries of a step. With a field of the policy, the step is retried by itself. */
export interface StepOptions<R> extends RetryPolicy {
  /** The codec of the result: JSON by default. */
  codec?: Codec<R>;
}

/** What competes in `Job.race`. */
export interface Race<V> {
  /** The names of signals. */
  signals?: readonly string[];
  /** The names of events. */
  events?: readonly string[];
  /** Each action gets its id, and a signal that aborts when it has lost. */
  steps?: Record<string, (id: string, signal: AbortSignal) => V | Promise<V>>;
  /** When the race ends without a winner. */
  timeout?: When;
  /** The codec of the winner's value: JSON by default. */
  codec?: Codec<V>;
}

/**
 * The entity of a running job. Each step, wait and sleep has a name of its own, by which later attempts find its outcome.
 *
 * All of them commit the changes so far, and unlock the key. They reject only with an error of your own function. If the attempt ends in
 * any other way, as when it has to wait or the store fails, they never settle: no `catch` and no `finally` runs, and `signal` aborts.
 */
export class Job<T = unknown> extends Entity<T> {
  /** The name of this job, with its suffix. */
  declare readonly jobName: string;
  readonly #session: Session;
  readonly #attempt: Attempt;

  /** @internal */
  constructor(session: Session, origin: Origin, definition: Definition<T>, attempt: Attempt) {
    super(session, origin, definition);
    this.#session = session;
    this.#attempt = attempt;
  }

  /**
   * Runs `action` and stores its result, unless an earlier attempt has stored one. Then it returns that.
   *
   * An action that fails or is cut off runs again, with the same `id`. Pass that to the outside service as an idempotency key.
   * If the job catches its error and continues, later attempts get that error, and do not run the action.
   *
   * The result is JSON or nothing, unless `options` has another codec. With `attempts`, `backoff` or `maxBackoff` the step is retried by itself.
   */
  step<R>(name: string, action: (id: string) => R | Promise<R>, options: Codec<NoInfer<R>> | StepOptions<NoInfer<R>> = {}): Promise<R> {
    const replayed = this.#attempt.replayed(name, 'encode' in options ? options : (options.codec ?? (resultJson as Codec<R>)));
    if (replayed) return replayed;
    const { codec = resultJson as Codec<R>, ...rest } = 'encode' in options ? { codec: options } : options;
    const policy = retries(rest);
    return this.#attempt.track(() => this.#attempt.step({ name, action, codec, policy }));
  }

  /**
   * A step that changes the entity. Its result is committed with its changes, so they take effect exactly once. If it throws, they are discarded.
   *
   * `change` cannot contain a step, a wait or `commit`.
   */
  updateOnce<R>(name: string, change: (entity: Entity<T>) => R | Promise<R>, codec = resultJson as Codec<NoInfer<R>>): Promise<R> {
    return this.#attempt.replayed(name, codec) ?? this.#attempt.track(() => this.#attempt.updateOnce({ name, action: () => change(this), codec }));
  }

  /** The stored result of a step, or `undefined`. It runs nothing, and locks the key like any read. */
  result<R>(name: string, codec = resultJson as Codec<R>): Promise<R | undefined> {
    return this.#attempt.track(() => this.#read(name, '', codec));
  }

  /** The id of a step whose action may have run, with or without a result. `undefined` if it has never begun. Compensate by this id. */
  begun(name: string): Promise<string | undefined> {
    return this.#attempt.track(async () => {
      this.#attempt.requireWorkflows();
      return this.#read(name, '/id', { decode: String });
    });
  }

  /**
   * The value of the signal `name`, or `undefined` if the timeout has come first. That counts from the first attempt that gets here.
   *
   * If it has to wait, the attempt ends as soon as no step runs. The job later starts again from its first line.
   * Without `timeout` it waits without end.
   */
  waitFor<S>(name: string, timeout?: When, codec: Codec<S> = json): Promise<S | undefined> {
    return this.#wait('waits', name, () => (timeout === undefined ? undefined : time(timeout)), codec);
  }

  /** The next event of this name, or `undefined` if the timeout has come first. Call it in a loop. */
  nextEvent<S>(name: string, timeout?: When, codec: Codec<S> = json): Promise<S | undefined> {
    return this.#wait('events', name, () => (timeout === undefined ? undefined : time(timeout)), codec);
  }

  /** Waits for a time, in the same way as `waitFor`. */
  sleep(name: string, when: When): Promise<void> {
    return this.#wait<undefined>('sleeps', name, () => time(when), json);
  }

  /**
   * The first of these signals, events and steps, or `undefined` after the timeout. Later attempts get the same.
   *
   * A step that fails first makes it reject. Signals and events that lose stay for a later wait.
   */
  race<V = unknown>(name: string, race: Race<V>): Promise<{ name: string; value: V } | undefined> {
    const { signals = [], events = [], steps = {}, timeout, codec = resultJson as Codec<V>, ...others } = race;
    for (const other of Object.keys(others)) throw new TypeError(`a race has no ${other}; use signals, events, steps and timeout`);
    const attempt = this.#attempt;
    const actions = new Map(Object.entries(steps));
    const sources = [...signals.map((signal) => ({ signal })), ...events.map((event) => ({ event })), ...Object.keys(steps).map((step) => ({ step }))];
    const lost = new AbortController();
    const stop = () => lost.abort(new DOMException('the race is over', 'AbortError'));
    const started = new Map<string, Promise<V>>();
    let hasEnded = false;
    function run(step: string): Promise<V> {
      const action = actions.get(step) ?? attempt.abort(excuse(new TypeError(`the step "${step}" has won the race "${name}", which no longer has it`)));
      const ended = started.get(step) ?? attempt.step({ name: step, action: (id) => action(id, lost.signal), codec, lost: lost.signal }).finally(() => (hasEnded = true));
      started.set(step, ended);
      return ended;
    }
    function start() {
      for (const step of actions.keys()) attempt.track(() => run(step)).catch(() => {});
      return () => hasEnded;
    }
    return attempt.track(async () => {
      attempt.requireWorkflows();
      this.signal.addEventListener('abort', stop, { signal: lost.signal });
      try {
        const reply = await attempt.wait('races', name, () => (timeout === undefined ? undefined : time(timeout)), JSON.stringify(sources), start);
        if (reply.status !== 200) return undefined;
        const winner = json.decode<Body & { type: string; name: string }>(bodyOf(reply));
        return { name: winner.name, value: await (winner.type === 'step' ? run(winner.name) : attempt.decode(bodyOf(winner), codec)) };
      } finally {
        stop();
      }
    });
  }

  /**
   * Sets what those who wait for the job get once it has ended. It stays until the job is started again.
   *
   * What the job's handler returns is ignored.
   */
  setResult<R>(value: R, codec: Codec<R> = json): void {
    this.#attempt.requireWorkflows();
    this.#session.write('PUT', '/result', this.#attempt.encode(this.jobName, value, codec));
  }

  /**
   * A step that waits for another job of any entity, as {@link Kind.jobResult} does. Several can run at once.
   *
   * Returns the result of that job, or rejects with `JobFailed`.
   */
  async waitForJob<R>(name: string, kind: Pick<Kind, 'name'>, key: Key, job: string, codec: Codec<R> = json): Promise<R | undefined> {
    const ask = async (): Promise<Outcome> => {
      const outcome = await askOutcome(this.#session, kind.name, (kind as Partial<Kind>).definition?.checkKey(key) ?? keyText(key), job, POLL_SECONDS);
      if (outcome.state === 'running') throw NOT_YET;
      return outcome;
    };
    const stored = resultOf(await this.step(name, ask, POLL_POLICY));
    return stored === undefined ? undefined : this.#attempt.track(() => this.#attempt.decode(stored, codec));
  }

  /** Makes the changes so far durable, and unlocks the key. It waits for a running `updateOnce`. */
  override commit(): Promise<void> {
    return logIfIgnored(this.#attempt.inTurn(() => this.#session.end('commit')));
  }

  /** Discards the changes since the last commit, and unlocks the key. It waits for a running `updateOnce`. */
  override rollback(): Promise<void> {
    return logIfIgnored(this.#attempt.inTurn(() => this.#session.end('rollback')));
  }

  async #read<R>(step: string, rest: string, codec: Pick<Codec<R>, 'decode'>): Promise<R | undefined> {
    const stored = await this.#attempt.orAbort(() => this.#session.read(this.#attempt.path('steps', step) + rest));
    return stored === null ? undefined : this.#attempt.decode(stored, codec);
  }

  #wait<S>(resource: string, name: string, when: () => string | undefined, codec: Codec<S>): Promise<S | undefined> {
    return this.#attempt.track(async () => {
      if (resource === 'events') this.#attempt.requireWorkflows();
      const reply = await this.#attempt.wait(resource, name, when);
      return reply.status === 200 ? this.#attempt.decode(bodyOf(reply), codec) : undefined;
    });
  }
}
