// The entity of a running job, with its steps and waits (docs/building/steps.md).
import { NOT_YET, type Attempt } from './attempt.js';
import { askOutcome, resultOf, type Outcome } from './calls.js';
import { json, type Codec } from './codecs.js';
import type { Definition } from './definition.js';
import { Entity, retries, time, type Origin, type RetryPolicy, type When } from './entity.js';
import { excuse, JobFailed, reading } from './failures.js';
import { keyText, type Key } from './keys.js';
import type { Kind } from './kind.js';
import type { Limit } from './limits.js';
import type { AnyKind } from './posted.js';
import { address, bodyOf, checkName, plainName, query, type Body, type Stored } from './protocol.js';
import { resultJson, type Reading } from './results.js';
import { childOf, resultOfChild, type ChildOptions } from './runs.js';
import type { Session } from './session.js';
import { enclosingTry, raceIsOver, whenAborted, type StepPlan } from './tries.js';

/** How a job asks for the outcome of another that it finds running: for a second each time, at growing intervals (rule W36). */
const POLL_SECONDS = 1;
const POLL_POLICY = { maxBackoff: 30 };

/** The options of a job's handler. */
export interface JobOptions {
  /** The version of its code: 1 by default. Raise it when you rename or insert a step, change the type of a result, or give only new jobs a new path. */
  version?: number;
  /**
   * With `false`, a plain step that directly follows another costs one request and one commit, and not two of each.
   *
   * `begun` may then report steps that have never run. So use it only for a job that has nothing to undo. A kind without `onJobFailed` has no marks anyway.
   */
  markSteps?: boolean;
}

/** How the result of a step is stored and read. */
export interface ResultOptions<R> {
  /** The codec of the result: JSON by default. */
  codec?: Codec<R>;
  /** Converts a result that an older version of the job has stored. Without it, such a result is read as it is. */
  migrate?(version: number, old: never): R;
}

/** The result and the tries of a step. With `retry` or a field of the policy, the step is retried by itself. */
export interface StepOptions<R> extends RetryPolicy, ResultOptions<R> {
  /** After so many seconds a try fails with `StepTimeout`. Its signal then aborts, it can no longer use the entity, and nothing waits for it. */
  timeout?: number | undefined;
  /** Gets the original error of each try. Returns `false` to stop, `true` for the usual backoff, or a delay in seconds. `attempts` still applies. */
  retry?: ((error: unknown, tryNumber: number) => boolean | number) | undefined;
  /** Each try queues until this limit admits it. The `timeout` does not run meanwhile. Such a step cannot be inside another. */
  limit?: Limit | undefined;
}

/** A step of a race, with its options. Its codec is that of the race by default. */
export interface RaceStep<V> extends StepOptions<V> {
  /** Gets the step's id, and a signal that aborts when it has lost or timed out. */
  action: (id: string, signal: AbortSignal) => V | Promise<V>;
}

/** A child in a race. `Job.child` makes it. */
export interface RaceChild {
  /** What the proxy is told of it. */
  readonly child: { parameters: string; argument: string };
}

/** What competes in `Job.race`. */
export interface Race<V> {
  /** The names of signals. */
  signals?: readonly string[];
  /** The names of events. */
  events?: readonly string[];
  /** Children, and actions alone or with options. Each action gets its id, and a signal that aborts when it has lost. The changes of a loser are discarded. */
  steps?: Record<string, RaceStep<V>['action'] | RaceStep<V> | RaceChild>;
  /** When the race ends without a winner. */
  timeout?: When;
  /** The codec of the winner's value: JSON by default. */
  codec?: Codec<V>;
}

/** Takes a codec or options. */
function readingOf<R>(options: Codec<R> | ResultOptions<R>): Reading<R> {
  return 'decode' in options ? { codec: options } : { codec: options.codec ?? (resultJson as Codec<R>), migrate: options.migrate };
}

function planOf<R>(name: string, action: StepPlan<R>['action'], options: StepOptions<R>, defaultCodec = resultJson as Codec<R>): StepPlan<R> {
  const { codec = defaultCodec, migrate, timeout, retry, limit, attempts, backoff, maxBackoff, ...others } = options;
  for (const other of Object.keys(others)) throw new TypeError(`a step has no ${other}; use attempts, backoff, maxBackoff, timeout, retry, limit, migrate and codec`);
  if (typeof action !== 'function') throw new TypeError(`the action of the step "${name}" must be a function; pass (id) => work(id), because work(id) would run in every attempt`);
  if (timeout !== undefined && !(typeof timeout === 'number' && timeout > 0)) throw new TypeError(`the timeout of the step "${name}" must be a number of seconds above 0`);
  if (retry !== undefined && typeof retry !== 'function') throw new TypeError(`the option retry of the step "${name}" must be a function of the error and the try's number`);
  // Not `instanceof`, because a program may load both builds of this package.
  if (limit !== undefined && typeof limit?.parameters !== 'string') throw new TypeError(`the option limit of the step "${name}" must be a Limit`);
  return { name, action, codec, migrate, timeout, retry, limit: limit?.parameters, policy: retries({ attempts, backoff, maxBackoff }) };
}

/**
 * The entity of a running job. Each step, wait and sleep has a name of its own, by which later attempts find its outcome.
 *
 * All of them commit the changes so far, and unlock the key. Those changes take effect once, however often the job is replayed.
 * An error that nothing has awaited by the job's end fails the attempt.
 *
 * Steps and waits reject only with the stored copy of an error of your own function. If the attempt ends in any other way, as when it has to wait
 * or the store fails, they never settle: no `catch` and no `finally` runs, and `signal` aborts.
 */
export class Job<T = unknown> extends Entity<T> {
  /** The name of this job, with its suffix. A run has the name of its handler. */
  declare readonly jobName: string;
  /** The id by which others signal or cancel this job, if it is a run. */
  readonly runId: string | undefined;
  readonly #session: Session;
  readonly #attempt: Attempt;

  /** @internal */
  constructor(session: Session, origin: Origin, definition: Definition<T>, attempt: Attempt) {
    super(session, attempt.setup.isRun ? { ...origin, jobName: plainName(origin.jobName ?? '') } : origin, definition);
    this.runId = attempt.setup.isRun ? origin.jobName : undefined;
    this.#session = session;
    this.#attempt = attempt;
  }

  /** The version under which the job began. That of its handler may be higher by now. */
  get version(): number {
    return this.#attempt.setup.begunVersion ?? this.#attempt.setup.version;
  }

  /** The argument of a run, for `onJobFailed`. `undefined` for any other job. */
  get argument(): unknown {
    const stored = this.#attempt.argument;
    return stored === undefined ? undefined : reading(() => json.decode(stored));
  }

  /** Inside an action: the number of its try, from 1. Each error raises it, and it never falls. A crash or a move repeats a try under the same number. */
  get tryNumber(): number {
    const current = enclosingTry(this.#session);
    if (!current) throw new TypeError('only the action of a step has a tryNumber; outside one, use attempt');
    return current.number;
  }

  /** A step whose tries have a `timeout`. Its action also gets a signal, which aborts when the try times out or the attempt ends. */
  step<R>(name: string, action: (id: string, signal: AbortSignal) => R | Promise<R>, options: StepOptions<NoInfer<R>> & { timeout: number }): Promise<R>;
  /**
   * Runs `action` and stores its result, unless an earlier attempt has stored one. Then it returns that.
   *
   * An action that fails or is cut off runs again, with the same `id`. Pass that to the outside service as an idempotency key.
   * If the job catches its error and continues, later attempts get that error, and do not run the action. Throwing it after that fails the job for good.
   *
   * Each try is a transaction: its changes of the entity are committed with its result, and are discarded on any other outcome.
   * The result is JSON or nothing, unless `options` has another codec.
   */
  step<R>(name: string, action: (id: string) => R | Promise<R>, options?: Codec<NoInfer<R>> | StepOptions<NoInfer<R>>): Promise<R>;
  step<R>(name: string, action: StepPlan<R>['action'], options: Codec<R> | StepOptions<R> = {}): Promise<R> {
    return this.#step(planOf(name, action, 'encode' in options ? { codec: options } : options));
  }

  /**
   * A step that changes the entity. Its result is committed with its changes, so they take effect exactly once. If it throws, they are discarded.
   *
   * Parallel updates take turns, so they do not conflict. `change` cannot contain a step, a wait or `commit`.
   */
  updateOnce<R>(name: string, change: (entity: Entity<T>) => R | Promise<R>, options: Codec<NoInfer<R>> | ResultOptions<NoInfer<R>> = {}): Promise<R> {
    return this.#step({ ...readingOf(options), name, action: () => change(this), isUpdate: true });
  }

  /** The stored result of a step, or `undefined`. It runs nothing, and locks the key like any read. */
  result<R>(name: string, options: Codec<R> | ResultOptions<R> = {}): Promise<R | undefined> {
    return this.#attempt.track(async () => {
      const stored = await this.#read(name, '');
      return stored === null ? undefined : this.#attempt.decodeResult(name, stored, readingOf(options));
    });
  }

  /** In the handler of a failure: keeps the job's steps once the handler has ended, so that `resumeJob` or `funk state retry` can continue it. */
  async keepSteps(): Promise<void> {
    if (this.jobFailure === undefined) throw new TypeError('only the handler of a failure can keep the steps; call keepSteps() in onJobFailed()');
    return this.#attempt.track(async () => {
      this.#session.write('PUT', '/keep');
    });
  }

  /** The id of a step whose action may have run, with or without a result. `undefined` if it has never begun. Compensate by this id. */
  begun(name: string): Promise<string | undefined> {
    return this.#attempt.track(async () => {
      return (await this.#read(name, '/id'))?.toString();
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
   * The job cannot end or wait while the action of a loser runs, so pass its signal to slow work.
   */
  race<V = unknown>(name: string, race: Race<V>): Promise<{ name: string; value: V } | undefined> {
    const { signals = [], events = [], steps = {}, timeout, codec = resultJson as Codec<V>, ...others } = race;
    for (const other of Object.keys(others)) throw new TypeError(`a race has no ${other}; use signals, events, steps and timeout`);
    const attempt = this.#attempt;
    const plans = new Map(Object.entries(steps).map(([step, given]) => {
      if (typeof given === 'object' && 'child' in given) return [step, this.#planOfChild<V>(step, given)];
      const { action, ...options } = typeof given === 'function' ? { action: given } : given;
      return [step, planOf(step, action, options, codec)];
    }));
    const sources = [...signals.map((signal) => ({ signal })), ...events.map((event) => ({ event })), ...Object.keys(steps).map((step) => ({ step }))];
    const started = new Map<string, { controller: AbortController; outcome: Promise<V> }>();
    let hasEnded = false;
    function run(plan: StepPlan<V>): Promise<V> {
      const controller = new AbortController();
      const outcome = attempt.step({ ...plan, race: { name, lost: controller.signal } }).finally(() => (hasEnded = true));
      started.set(plan.name, { controller, outcome });
      return outcome;
    }
    function start() {
      for (const plan of plans.values()) attempt.track(() => run(plan)).catch(() => {});
      return () => hasEnded;
    }
    function stop(reason?: unknown, winner?: string) {
      for (const [step, { controller }] of started) if (step !== winner) controller.abort(reason ?? raceIsOver());
    }
    return attempt.inOrder(async (order) => {
      const { signal } = attempt;
      const ignoreSignal = whenAborted(signal, () => stop(signal.reason));
      try {
        const reply = await attempt.wait('races', name, () => (timeout === undefined ? undefined : time(timeout)), order, { body: JSON.stringify(sources), start });
        if (reply.status !== 200) return undefined;
        const winner = json.decode<Body & { type: string; name: string }>(bodyOf(reply));
        stop(undefined, winner.type === 'step' ? winner.name : undefined);
        if (winner.type !== 'step') return { name: winner.name, value: await attempt.decode(bodyOf(winner), codec) };
        const plan = plans.get(winner.name) ?? attempt.abort(excuse(new TypeError(`the step "${winner.name}" has won the race "${name}", which no longer has it`)));
        return { name: winner.name, value: await (started.get(winner.name)?.outcome ?? attempt.step(plan)) };
      } finally {
        ignoreSignal();
        stop();
      }
    });
  }

  /**
   * Sets what those who wait for the job get once it has ended. It stays until the job is started again.
   *
   * It overrides what the job's handler returns.
   */
  setResult<R>(value: R, codec: Codec<R> = json): void {
    this.#attempt.hasResult = true;
    this.#session.write('PUT', '/result', this.#attempt.encode(this.jobName, value, codec));
  }

  /**
   * A step that runs a job of any entity as a child, and returns its result. Several can run at once, and this job holds no task meanwhile.
   *
   * The child starts once. If this job ends, is cancelled or fails for good first, the child is aborted, so that it compensates.
   * If the child fails for good or is cancelled, this rejects with `JobFailed`. Unless the job catches that, it fails for good too.
   */
  run<R = unknown>(name: string, kind: AnyKind, key: Key, job: string, argument?: unknown, options: ChildOptions = {}): Promise<R> {
    return this.#step(this.#planOfChild<R>(name, this.child(kind, key, job, argument, options)));
  }

  /** A child for the `steps` of a race, with the arguments of {@link Job.run}. If it loses, it is aborted, unless it is detached. */
  child(kind: AnyKind, key: Key, job: string, argument?: unknown, options: ChildOptions = {}): RaceChild {
    return { child: childOf(kind.definition, key, job, argument, options) };
  }

  #planOfChild<R>(name: string, { child }: RaceChild): StepPlan<R> {
    return { ...planOf(name, () => resultOfChild<R>(name, enclosingTry(this.#session)?.outcome ?? ''), {}), child };
  }

  /**
   * A step that waits for another job of any entity, as {@link Kind.jobResult} does. Several can run at once.
   *
   * Returns the result of that job, or rejects with `JobFailed`.
   */
  async waitForJob<R>(name: string, kind: Pick<Kind, 'name'>, key: Key, job: string, codec: Codec<R> = json): Promise<R | undefined> {
    const { definition } = kind as Partial<Kind>;
    const text = definition?.checkKey(key) ?? keyText(key);
    // A mistyped name would be awaited for ever. A kind without handlers may be another program's.
    if (definition?.jobs.size) definition.handler('job', job);
    // A step inside another cannot be woken.
    const child = this.#attempt.caller ? undefined : { parameters: `${address(kind.name, text)}&${query({ watch: checkName(job) })}`, argument: '' };
    const ask = async (): Promise<Outcome> => {
      const outcome = await askOutcome(this.#session, kind.name, text, job, POLL_SECONDS);
      if (outcome.state === 'running') throw NOT_YET;
      // As the step's error, a failure is stored only if the job handles it. Otherwise the next attempt asks again, and finds a resumed job.
      if (outcome.state === 'failed') throw new JobFailed(outcome.reason);
      return outcome;
    };
    const plan = { ...planOf(name, ask, POLL_POLICY), child, isFinal: (error: unknown) => error instanceof JobFailed };
    const stored = resultOf(await this.#step(plan));
    return stored === undefined ? undefined : this.#attempt.track(() => this.#attempt.decode(stored, codec));
  }

  /** Makes the changes so far durable, and unlocks the key. It waits for a running `updateOnce`. Outside a step, a replay skips it. */
  override commit(): Promise<void> {
    return this.#attempt.end('commit');
  }

  /** Discards the changes since the last commit, and unlocks the key. It waits for a running `updateOnce`. */
  override rollback(): Promise<void> {
    return this.#attempt.end('rollback');
  }

  #step<R>(plan: StepPlan<R>): Promise<R> {
    return this.#attempt.inOrder((order) => this.#attempt.step(plan, order));
  }

  #read(step: string, rest: string): Promise<Stored | null> {
    return this.#attempt.orAbort(() => this.#session.read(this.#attempt.path('steps', step) + rest));
  }

  #wait<S>(resource: string, name: string, when: () => string | undefined, codec: Codec<S>): Promise<S | undefined> {
    return this.#attempt.inOrder(async (order) => {
      const reply = await this.#attempt.wait(resource, name, when, order);
      return reply.status === 200 ? this.#attempt.decode(bodyOf(reply), codec) : undefined;
    });
  }
}
