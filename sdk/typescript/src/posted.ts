// Runs the registered handlers for what the proxy posts, under any server.
import type { IncomingMessage, ServerResponse } from 'node:http';
import { Attempt } from './attempt.js';
import { callerOf } from './caller.js';
import { cancelAtShutdown } from './cancellation.js';
import { handlePage, readersOf } from './changes.js';
import { json } from './codecs.js';
import type { Definition } from './definition.js';
import type { Entity } from './entity.js';
import { isInterrupted, isStopped } from './error.js';
import { describe, isExcused } from './failures.js';
import { header, identityOf, kindOf, open, peerOf, runHandler, type AnyHeaders } from './handlers.js';
import { Job } from './job.js';
import type { Kind } from './kind.js';
import { decodeMessage, decodeRejection, REJECTED, UNREAD } from './messages.js';
import { ForeignRequest, requireLocal, requireOwnProxy } from './own-proxy.js';
import { bodyOf, checkName, plainName } from './protocol.js';
import { encodeResult } from './results.js';
import { declareRoutes, type Endpoint } from './routes.js';
import type { Session } from './session.js';
import { inSpanOfWork, loadingApi, type Attributes, type End } from './spans.js';
import { contentForCaller, contentOf, isRejection, reasonOf, statusOf } from './statuses.js';

/** A kind with any type of value. */
// eslint-disable-next-line @typescript-eslint/no-explicit-any -- Kind is invariant in its type.
export type AnyKind = Kind<any>;

export type Responder = (status: number, body?: string, headers?: Record<string, string>) => void;

/** One request of the proxy. */
interface Exchange {
  request: IncomingMessage | Request;
  response?: ServerResponse;
  read(): Promise<Uint8Array>;
  respond: Responder;
}

/** What follows the colon in the name of a timer or job. */
const suffix = (name: string) => name.replace(/^[^:]*:?/, '');
/** What precedes it. */
const prefix = (name: string) => name.replace(/:.*/, '');

/** This status uses up no attempt, because another version of the program may be able to run the job. */
const EXCUSED = 501;

function openAttempt(definition: Definition<unknown>, session: Session, headers: AnyHeaders, job: string, attributes: Attributes): Attempt {
  const has = (name: string) => header(headers, name) !== undefined;
  const { version, markSteps } = definition.jobSettings(job);
  return new Attempt(session, {
    hasReplay: has('funk-replay'),
    begunVersion: has('funk-job-version') ? Number(header(headers, 'funk-job-version')) : undefined,
    version,
    // Only the handler of a failure needs marks (rule W18).
    marksSteps: has('funk-failure') || (markSteps && definition.onJobFailed !== undefined),
    isRun: has('funk-run'),
    attributes: { ...attributes, 'funk.job': plainName(job), 'funk.run': has('funk-run') ? job : undefined },
  });
}

async function handleJob(definition: Definition<unknown>, job: Job, attempt: Attempt): Promise<unknown> {
  const handler = definition.handler('job', job.jobName);
  if (job.jobFailure !== undefined) return definition.onJobFailed?.(job as never, job.jobFailure as never);
  const { isRun } = attempt.setup;
  const result = await handler(job as never, (isRun ? job.argument : suffix(job.jobName)) as never);
  if (result === undefined || attempt.hasResult) return;
  if (isRun) return job.setResult(result);
  // Nobody may be waiting for this result, so it must not end the job.
  try {
    encodeResult(job.jobName, result, json);
  } catch (error) {
    return console.warn(describe(error));
  }
  job.setResult(result);
}

/** The proxy sends its message again while more signals are left. */
async function handleUnread({ name, onUnread }: Definition<unknown>, session: Session, entity: Entity, { job }: { job: string }): Promise<void> {
  if (!onUnread) throw new TypeError(`the kind ${name} has no handler for unread signals; add one with onUnread()`);
  const reply = await session.writeNow('POST', `/jobs/${checkName(job)}/unread?next=true`, '');
  for (const signal of json.decode<{ signals: object[] }>(bodyOf(reply)).signals) await onUnread(entity as never, { ...signal, job: plainName(job) } as never);
}

/** Returns the encoded reply of a call, if it has one. */
async function handleMessage(definition: Definition<unknown>, session: Session, entity: Entity, message: ReturnType<typeof decodeMessage>, isCall: boolean): Promise<string | undefined> {
  if (message.type === UNREAD) return void (await handleUnread(definition, session, entity, message.data as { job: string }));
  if (message.type !== REJECTED) return definition.handler('message', message.type)(entity as never, { message, isCall } as never) as Promise<string | undefined>;
  const notice = decodeRejection(message);
  return void (await definition.handler('rejection', notice.message.type)(entity as never, notice as never));
}

/** Runs a handler in its span. */
function traced<R>({ session, headers }: { session: Session; headers: AnyHeaders }, name: string, attributes: Attributes, handler: () => R | Promise<R>): Promise<R> {
  const stored = { traceparent: header(headers, 'traceparent'), tracestate: header(headers, 'tracestate'), isLink: header(headers, 'funk-trace-link') !== undefined };
  return inSpanOfWork(name, attributes, stored, async (end: End) => {
    try {
      const result = await handler();
      end(session.isSuspended ? 'waiting' : session.controller.isAborted ? 'stopped' : 'succeeded');
      return result;
    } catch (error) {
      end(error === session.controller.signal.reason || isInterrupted(error) ? 'stopped' : 'failed', error);
      throw error;
    }
  });
}

async function run(definition: Definition<unknown>, caller: string, { request, response, read, respond }: Exchange): Promise<void> {
  const { session, origin, entity } = open(request, response, { definition, key: identityOf(request.headers).key, isPosted: true });
  const work = { session, headers: request.headers };
  const attributes = { 'funk.kind': entity.kind, 'funk.key': header(request.headers, 'funk-key-hash') ?? entity.key, 'funk.attempt': entity.attempt };
  const attempt = caller === 'job' ? openAttempt(definition, session, request.headers, entity.jobName ?? '', attributes) : undefined;
  const job = attempt && new Job(session, origin, definition, attempt);
  // A shutdown must not count as a crash of the job.
  const stop = () => respond(EXCUSED, 'the work was stopped', { connection: 'close' });
  if (entity.signal.aborted) return stop();
  entity.signal.addEventListener('abort', stop);
  const ignoreShutdown = job && cancelAtShutdown(session.controller);
  try {
    const reply = await runHandler(session, async () => {
      if (attempt?.setup.isRun) attempt.argument = await read();
      if (loadingApi) await loadingApi;
      if (attempt && job) {
        const runAttempt = () => attempt.run(`${job.kind}/${job.runId ?? job.jobName}/${job.key}`, () => handleJob(definition, job, attempt), job.jobFailure === undefined);
        return void (await traced(work, `${job.jobFailure === undefined ? 'job' : 'compensation'} ${prefix(job.jobName)}`, attempt.setup.attributes, runAttempt));
      }
      if (caller === 'index') return void (await session.reindex());
      if (caller === 'timer') {
        const name = entity.timerName ?? '';
        const fire = () => definition.handler(caller, name)(entity as never, suffix(name) as never);
        return void (await traced(work, `timer ${prefix(name)}`, { ...attributes, 'funk.timer': name }, fire));
      }
      const message = decodeMessage(await read());
      const handle = () => handleMessage(definition, session, entity, message, caller === 'call');
      return traced(work, `${caller} ${message.type}`, { ...attributes, 'funk.message': message.type }, handle);
    });
    // A job that returns because of its signal has not ended.
    if (entity.signal.aborted) return;
    const status = reply === undefined ? 204 : 200;
    await session.close(status);
    // Tells the proxy that a handler has responded, and not a route that takes every path.
    session.headers['funk-changes'] ??= '[]';
    if (!entity.signal.aborted) respond(status, reply, session.writesHead ? undefined : session.headers);
  } catch (error) {
    session.isCutOff = true;
    if (entity.signal.aborted) return;
    const isRejected = caller === 'message' && isRejection(error);
    const failed = job && (isExcused(error) || !definition.findHandler('job', job.jobName)) ? EXCUSED : 500;
    const status = (caller === 'call' || isRejected ? statusOf(error) : undefined) ?? failed;
    if (status >= 500 && !(job && isStopped(error))) console.error(error);
    // The copy of a step's error may throw for the properties that `contentOf` reads.
    const { text, isJson } = job ? { text: describe(error), isJson: false } : await (caller === 'call' ? contentForCaller : contentOf)(error);
    const headers = { ...(isRejected && { 'funk-rejected': 'true' }), ...(isJson && caller === 'call' && { 'content-type': 'application/json' }) };
    if (!entity.signal.aborted) respond(status, text, headers);
  } finally {
    entity.signal.removeEventListener('abort', stop);
    attempt?.cutOff();
    ignoreShutdown?.();
  }
}

/** The kinds whose handlers one server runs. */
export class Registry {
  readonly #definitions = new Map<string, Definition<unknown>>();

  constructor(
    kinds: readonly AnyKind[],
    private readonly findEndpoints: () => Endpoint[],
  ) {
    for (const { name, definition } of kinds) {
      if (this.#definitions.has(name)) throw new TypeError(`two kinds are called ${name}`);
      this.#definitions.set(name, definition);
      definition.isAttached = true;
    }
    readersOf(this.#definitions);
  }

  /** Whether a request is for `serve`. `isReserved` says whether its path is `/.funk`. */
  accepts(headers: AnyHeaders, isReserved: boolean): boolean {
    const caller = callerOf((name) => header(headers, name));
    if (['routes', 'readers', 'changes'].includes(caller)) return isReserved;
    const isPosted = !['client', 'hook'].includes(caller) && header(headers, 'funk-state') !== undefined;
    return isPosted && (isReserved || this.#definitions.has(kindOf(headers)));
  }

  /** Responds, also after an error. */
  async serve(exchange: Exchange): Promise<void> {
    const { request, respond } = exchange;
    const caller = callerOf((name) => header(request.headers, name));
    const kind = kindOf(request.headers);
    const definition = this.#definitions.get(kind);
    try {
      // These two run no handler. `funk routes` has no token, and a proxy would take a refusal for an empty list.
      const isListing = caller === 'routes' || caller === 'readers';
      const admitting = isListing ? void requireLocal(peerOf(request)) : requireOwnProxy(peerOf(request), header(request.headers, 'funk-token'));
      if (admitting) await admitting;
      if (caller === 'routes') respond(200, JSON.stringify({ routes: this.#routes() }));
      else if (caller === 'readers' || caller === 'changes') await this.#serveFeed(caller, exchange);
      else if (definition) await run(definition, caller, exchange);
      else respond(caller === 'job' ? EXCUSED : 500, `the program has no kind ${kind}; pass it to attach() or attachFetch()`);
    } catch (error) {
      respond(error instanceof ForeignRequest ? error.status : 500, reasonOf(error));
    }
  }

  async #serveFeed(caller: 'readers' | 'changes', { read, respond }: Exchange): Promise<void> {
    try {
      if (caller === 'readers') return respond(200, JSON.stringify({ readers: readersOf(this.#definitions) }));
      await handlePage(this.#definitions, await read());
      respond(204, undefined, { 'funk-changes': '[]' });
    } catch (error) {
      console.error(error);
      respond(500, "the handler failed; see the program's log");
    }
  }

  #routes(): string[] {
    return declareRoutes([...this.#definitions.values()].flatMap(({ routes }) => routes), this.findEndpoints());
  }
}
