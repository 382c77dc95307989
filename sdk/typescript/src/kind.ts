import type { IncomingMessage, ServerResponse } from 'node:http';
import { asCall, awaitResult, call, checkUnlocked, running, setSchedule, type CallOptions } from './calls.js';
import type { ChangePage } from './changes.js';
import { json, type Codec } from './codecs.js';
import type { Entry } from './collections.js';
import { Definition, type Derive, type KindOptions } from './definition.js';
import { repetition, type Entity, type Repeat, type UnreadSignal } from './entity.js';
import { FunkError, isForClient } from './error.js';
import { reading } from './failures.js';
import { makeNodeHandler, ownership, serveFetch, serveNode, verify, type AnyHeaders, type FastifyLike, type Next } from './handlers.js';
import { reportIfIgnored } from './ignored.js';
import type { Job, JobOptions } from './job.js';
import type { Key } from './keys.js';
import type { Message, MessageType, Rejection } from './messages.js';
import { transactionOf, type TransactionOptions } from './outside.js';
import { address, bodyOf, checkName, checkNewName, query, type Body } from './protocol.js';
import { Index } from './queries.js';
import { markKeyed } from './routes.js';
import { awaitRun, invocation, requestRun, type RunOptions, type StartOptions } from './runs.js';
import { tail, type TailOptions } from './tail.js';
import type { Term } from './terms.js';
import { checkVersion } from './versions.js';

/** Where a handler finds its key: the name of a parameter of its route, or a function. */
export type KeyIn<Request> = string | ((request: Request) => Key | undefined);

/** What the SDK uses of Hono's `Context`. */
export interface HonoLike {
  /** What a handler or middleware has thrown. */
  error?: unknown;
  /** Its request. */
  req: { raw: Request; param(name: string): string | undefined; valid(target: never): unknown };
}

function keyOf<Request extends object>(request: Request, key: KeyIn<Request>): unknown {
  return typeof key === 'function' ? key(request) : (request as { params?: Record<string, unknown> }).params?.[key];
}

/**
 * A kind of entity: the type `T` of its value, the name under which that is stored, its indexes, and its handlers for messages, timers and jobs.
 *
 * What a handler of a kind writes reads back the same, or the write throws. Each way to an entity takes the key that the program
 * expects, and fails with 500 if the proxy's route has chosen another key or kind.
 */
export class Kind<T = unknown> {
  /** @internal */
  readonly definition: Definition<T>;
  /** The listing of its entities: an index in which each has its key as the term. */
  readonly keys: Index<T | undefined, string>;

  /** `name` is that of `kind=` in the routes. It is stored with each entity, so it must not change. */
  constructor(
    /** The name under which its entities are stored. */
    readonly name: string,
    options: KindOptions<T> = {},
  ) {
    this.definition = new Definition(name, options);
    this.keys = new Index<T | undefined, string>({ kind: name }, this.definition.codec as Codec<T | undefined>);
  }

  /**
   * Declares an index, whose terms are committed with each value. It is built in the background, so pass the kind to `attach`.
   *
   * `terms` must depend on the value alone. Raise `version` whenever its result for some value changes.
   */
  index<K extends Term>(name: string, terms: Derive<T, K>, options?: { version?: number }): Index<T, K>;
  /** Names an index whose terms the program sets with `addTerm`. */
  index<K extends Term = Term>(name: string): Index<T | undefined, K>;
  index(name: string, terms?: Derive<T, Term>, { version = 1 } = {}): Index<T> | Index<T | undefined> {
    if (terms !== undefined) this.definition.declareIndex(name, version, terms);
    return new Index({ kind: this.name, index: checkName(name), version: terms && version }, this.definition.codec);
  }

  /** Makes a handler for Express or `node:http`. See the function `nodeHandler`. */
  nodeHandler<Request extends IncomingMessage = IncomingMessage, Response extends ServerResponse = ServerResponse>(
    key: KeyIn<Request>,
    handler: (entity: Entity<T>, request: Request, response: Response, next: Next) => unknown,
  ): (request: Request, response: Response, next?: Next) => Promise<void> {
    return markKeyed(makeNodeHandler(handler, (request) => ({ definition: this.definition, key: keyOf(request, key) })), this.definition, key);
  }

  /** Makes a handler for Fastify, which sends its result. */
  fastifyHandler<Request extends FastifyLike<IncomingMessage>, Reply extends FastifyLike<ServerResponse>>(
    key: KeyIn<Request>,
    handler: (entity: Entity<T>, request: Request, reply: Reply) => unknown,
  ): (request: Request, reply: Reply) => Promise<unknown> {
    const serve = async (request: Request, reply: Reply) =>
      serveNode(request.raw, reply.raw, { definition: this.definition, key: keyOf(request, key) }, (entity) => handler(entity, request, reply), reply);
    return markKeyed(serve, this.definition, key);
  }

  /** Makes a handler for Hono. If a validator has converted the parameter, the key is its result. */
  honoHandler<Context extends HonoLike, R extends Response>(key: KeyIn<Context>, handler: (entity: Entity<T>, context: Context) => R | Promise<R>): (context: Context) => Promise<R> {
    const serve = async (context: Context) => {
      const { req } = context;
      const found = typeof key === 'function' ? key(context) : (keyOf({ params: req.valid('param' as never) }, key) ?? req.param(key));
      return serveFetch(req.raw, { definition: this.definition, key: found }, (entity) => handler(entity, context), context);
    };
    return markKeyed(serve, this.definition, key);
  }

  /** Makes a route handler for Next.js or `Bun.serve`. A `FunkError` with another status than 500 becomes the response. */
  fetchHandler<In extends Request = Request, Context = unknown>(
    key: KeyIn<In>,
    handler: (entity: Entity<T>, request: In, context: Context) => Response | Promise<Response>,
  ): (request: In, context: Context) => Promise<Response> {
    const serve = async (request: In, context: Context) => {
      try {
        // Bun has the parameters in the request, and Next.js has a promise of them in the context.
        const found = keyOf(request, key) ?? (typeof key === 'string' ? keyOf({ params: await (context as { params?: unknown })?.params }, key) : undefined);
        return await serveFetch(request, { definition: this.definition, key: found }, (entity) => handler(entity, request, context));
      } catch (error) {
        if (!(error instanceof FunkError) || !isForClient(error)) throw error;
        return error.getResponse();
      }
    };
    return markKeyed(serve, this.definition, key);
  }

  /** Runs `handler` with the entity of a fetch-style request. See the function `withEntity`. */
  withEntity<R extends Response = Response>(request: Request, key: Key | undefined, handler: (entity: Entity<T>) => R | Promise<R>): Promise<R> {
    return serveFetch(request, { definition: this.definition, key }, handler);
  }

  /** The key and the epoch of a request, such as the upgrade to a WebSocket, for later calls of `transaction`. */
  ownership(headers: AnyHeaders, key: Key | undefined): { key: string; epoch: string } {
    verify(headers, { definition: this.definition, key });
    return ownership(headers);
  }

  /** Runs one transaction outside a request. See the function `transaction`. */
  transaction<R>(key: Key, work: (entity: Entity<T>) => R | Promise<R>, options?: TransactionOptions): Promise<R> {
    return transactionOf(this.definition, key, work, options);
  }

  /**
   * Handles a type of message, whether it is sent or called.
   *
   * To refuse it, throw a `FunkError` or your framework's HTTP exception. A caller gets any status. A sent message is rejected for good
   * by 4xx, except for 408, 425 and 429, and retried after any other error.
   */
  on<M, Reply>(type: MessageType<M, Reply>, handler: (entity: Entity<T>, message: M) => Reply | Promise<Reply>): this {
    this.definition.register('message', type.type, async (entity, { message, isCall }: { message: Message; isCall: boolean }) => {
      const reply = await handler(entity, reading(() => type.read(message)));
      return isCall ? type.encodeReply(reply) : undefined;
    });
    return this;
  }

  /**
   * Handles all changes of this kind in order, at least once, on one node at a time. The proxy needs `--feed`.
   *
   * The cluster stores its position under `name`. It begins with the present state, or with `state: false` with the oldest change in the feed.
   * Register one function under one name with several kinds to get their changes in one order.
   */
  onChanges(name: string, handler: (page: ChangePage<T>) => unknown, { state = true }: { state?: boolean } = {}): this {
    this.definition.addReader(name, { handler, state });
    return this;
  }

  /** Handles the rejection of each message of this type that an entity of this kind has sent. Such a message has at most 256 KiB. */
  onRejected<M, Reply>(type: MessageType<M, Reply>, handler: (entity: Entity<T>, message: M, rejection: Rejection) => unknown): this {
    this.definition.register('rejection', type.type, (entity, { message, rejection }: { message: Message; rejection: Rejection }) =>
      handler(entity, reading(() => type.read(message)), rejection),
    );
    return this;
  }

  /** Handles the timer `name`, and all that are called `name:SUFFIX`. */
  timer(name: string, handler: (entity: Entity<T>, suffix: string) => unknown): this {
    this.definition.register('timer', checkName(name), handler);
    return this;
  }

  /**
   * Sets a repeating timer of one entity as soon as the cluster serves. Call it at the program's start, after its handler is registered.
   *
   * It returns at once, logs its errors, and needs FUNK_STATE_URL_FILE. The timer stays until it is cancelled.
   */
  schedule(key: Key, timer: string, repeat: Repeat): this {
    this.definition.handler('timer', checkNewName(timer));
    void setSchedule(timer, [address(this.name, this.definition.checkKey(key)), query({ timer }), repetition(repeat)].join('&'));
    return this;
  }

  /**
   * Starts a run of a job with this argument, and returns its result. Each call has a run of its own, but a retried request gets the same one.
   *
   * Both values are JSON, and `undefined` becomes `null`. Rejects with `JobFailed` if the run fails for good or is cancelled.
   * After the timeout it rejects with a `TimeoutError`, and the run goes on. In a job use {@link Job.run}.
   */
  run<R = unknown>(key: Key, job: string, argument?: unknown, { timeout = 20, ...options }: RunOptions = {}): Promise<R> {
    const [session, deadline] = [running.getStore(), performance.now() + timeout * 1000];
    return reportIfIgnored(asCall(session, async () => {
      const outcome = await this.#requestRun(key, job, argument, options, timeout);
      return awaitRun<R>(session, this.name, this.definition.checkKey(key), outcome.id, deadline, outcome);
    }));
  }

  /** Starts a {@link Kind.run | run} without waiting for its end. Returns its id, which `signalJob` and `cancelJob` take for the name of a job. */
  start(key: Key, job: string, argument?: unknown, options: StartOptions = {}): Promise<string> {
    return reportIfIgnored(asCall(running.getStore(), async () => (await this.#requestRun(key, job, argument, options)).id));
  }

  /** Waits for the run with this id, as {@link Kind.run} does. Its outcome stays for a day. */
  async runResult<R = unknown>(key: Key, id: string, { timeout = 20 }: Pick<RunOptions, 'timeout'> = {}): Promise<R> {
    const [session, text] = [running.getStore(), this.definition.checkKey(key)];
    checkUnlocked(session, this.name, text);
    return awaitRun<R>(session, this.name, text, id, performance.now() + timeout * 1000);
  }

  #requestRun(key: Key, job: string, argument: unknown, { idempotencyKey, traceparent, ...policy }: StartOptions, seconds?: number): ReturnType<typeof requestRun> {
    const session = running.getStore();
    checkUnlocked(session, this.name, this.definition.checkKey(key));
    return requestRun(session, job, invocation(this.definition as Definition<unknown>, key, job, argument, policy), { idempotencyKey, traceparent }, seconds);
  }

  /**
   * Waits for the end of a job, and returns its result. Commit the transaction that starts it first.
   *
   * Returns `undefined` if the job has set no result, was cancelled, or was never started. Rejects with `JobFailed`, or with a
   * `TimeoutError` after `timeout` seconds, 20 by default.
   */
  async jobResult<R>(key: Key, job: string, { timeout = 20, codec = json }: { timeout?: number; codec?: Codec<R> } = {}): Promise<R | undefined> {
    const stored = await awaitResult(running.getStore(), this.name, this.definition.checkKey(key), job, timeout);
    return stored === undefined ? undefined : codec.decode(stored);
  }

  /**
   * Runs the job `name`, and all that are called `name:SUFFIX`. Pass `job.signal` to its slow work.
   *
   * The handler gets the argument of a {@link Kind.run | run}, or else the suffix. What it returns is the job's result.
   */
  job<A = string>(name: string, handler: (job: Job<T>, argument: A) => unknown, { version = 1, markSteps = true }: JobOptions = {}): this {
    checkVersion(`the job ${name}`, version);
    this.definition.register('job', checkName(name), handler);
    this.definition.jobs.set(name, { version, markSteps });
    return this;
  }

  /**
   * Continues each job that has failed for good, with its steps, and is retried without end.
   *
   * A job that has run out of attempts is kept for `resumeJob`, unless the handler runs a step or changes something. One that has given up
   * or was aborted is kept only by `keepSteps`.
   */
  onJobFailed(handler: (job: Job<T>, reason: string) => unknown): this {
    if (this.definition.onJobFailed) throw new TypeError(`the kind ${this.name} has two handlers for failed jobs; use one, which can read job.jobName`);
    this.definition.onJobFailed = handler;
    return this;
  }

  /**
   * Handles each signal or event that was accepted, but that its job has not read when it ends, as to refund a late payment.
   *
   * It runs like the handler of a message, and takes effect once. `codec` is that of the values.
   */
  onUnread<S = unknown>(handler: (entity: Entity<T>, signal: UnreadSignal<S>) => unknown, codec: Codec<S> = json): this {
    if (this.definition.onUnread) throw new TypeError(`the kind ${this.name} has two handlers for unread signals; use one, which can read the signal's job and name`);
    this.definition.onUnread = (entity: Entity<T>, { job, name, ...body }: Body & { job: string; name: string }) =>
      handler(entity, {
        job,
        name,
        get value() {
          return reading(() => codec.decode(bodyOf(body)));
        },
      });
    return this;
  }

  /**
   * Runs the handler of a message on the owner of `key`, and returns its reply once its changes are durable. It works on any node.
   *
   * It takes effect once, also when the message, timer, step, or request with an `Idempotency-Key` that makes it runs again. If its
   * data differs then, it fails with 422. Anywhere else, pass `idempotencyKey`.
   *
   * It rejects with a `FunkError` that has the status of the handler's error, or 508 if it would wait for its own caller.
   */
  call<Reply>(key: Key, message: Message<unknown, Reply>, options?: CallOptions): Promise<Reply> {
    const run = async () => {
      this.definition.handler('message', message.type);
      return call(running.getStore(), this.name, this.definition.checkKey(key), message, options);
    };
    return reportIfIgnored(run());
  }

  /**
   * The durable entries of an entity's log, each once and in order, until the signal aborts. It works on any node.
   *
   * Throws `LogEnded` when the entity is deleted, and `LogTrimmed` after a gap.
   * It also throws `LogEnded` within a minute, unless `recheck` approves the reader.
   * `recheck` must also approve the reader before the first entry, because the key may have a new entity since your own check.
   */
  tail<V>(key: Key, log: string, { codec = json, ...options }: TailOptions & { codec?: Codec<V> } = {}): AsyncGenerator<Entry<V>> {
    return tail({ session: running.getStore(), kind: this.name, key: this.definition.checkKey(key), log, codec }, options);
  }
}
