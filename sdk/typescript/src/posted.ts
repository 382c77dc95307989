// Takes what the proxy posts for kinds before any middleware can see it, and runs the registered handlers.
import type { IncomingMessage, ServerResponse } from 'node:http';
import type { Server } from 'node:net';
import { buffer } from 'node:stream/consumers';
import { Attempt } from './attempt.js';
import { callerOf } from './caller.js';
import type { Definition } from './definition.js';
import { FunkError } from './error.js';
import { isExcused } from './failures.js';
import { header, kindOf, open, ownership, runHandler } from './handlers.js';
import { Job } from './job.js';
import type { Kind } from './kind.js';
import { decodeMessage, encodeReply } from './messages.js';

const PATH = '/.funk';

function respond(response: ServerResponse, status: number, body = ''): void {
  response.statusCode = status;
  if (body) response.setHeader('content-type', status < 400 ? 'application/json' : 'text/plain; charset=utf-8');
  response.end(body);
}

/** What follows the colon in the name of a timer or job. */
const suffix = (name: string) => name.replace(/^[^:]*:?/, '');

/** This status uses up no attempt, because another version of the program may be able to run the job. */
const EXCUSED = 501;

function handleJob(definition: Definition<unknown>, job: Job): unknown {
  const handler = definition.handler('job', job.jobName);
  if (job.jobFailure !== undefined) return definition.onJobFailed?.(job as never, job.jobFailure as never);
  return handler(job as never, suffix(job.jobName) as never);
}

async function serve(definition: Definition<unknown>, caller: string, request: IncomingMessage, response: ServerResponse): Promise<void> {
  const { session, origin, entity } = open(request, response, { definition, key: ownership(request.headers).key });
  const attempt = caller === 'job' ? new Attempt(session, 'funk-steps' in request.headers) : undefined;
  const job = attempt && new Job(session, origin, definition, attempt);
  // A shutdown must not count as a crash of the job.
  const stop = () => response.destroyed || respond(response, EXCUSED, 'the job was stopped');
  job?.signal.addEventListener('abort', stop);
  try {
    const reply = await runHandler(session, true, async () => {
      if (attempt && job) return void (await attempt.run(`${job.kind}/${job.jobName}/${job.key}`, () => handleJob(definition, job), job.jobFailure === undefined));
      if (caller === 'index') return void (await session.reindex());
      if (caller === 'timer') {
        const name = entity.timerName ?? '';
        return void (await definition.handler(caller, name)(entity as never, suffix(name) as never));
      }
      const message = decodeMessage(await buffer(request));
      const data = await definition.handler('message', message.type)(entity as never, message as never);
      return caller === 'call' && data !== undefined ? encodeReply(data) : undefined;
    });
    // Tells the proxy that a handler has responded, and not a route that takes every path. The session replaces it if it has changes.
    response.setHeader('funk-changes', '[]');
    // A job that returns because of its signal has not ended.
    if (!entity.signal.aborted) respond(response, reply === undefined ? 204 : 200, reply);
  } catch (error) {
    if (entity.signal.aborted) return;
    const failed = job && (isExcused(error) || !definition.findHandler('job', job.jobName)) ? EXCUSED : 500;
    const status = caller === 'call' && error instanceof FunkError && error.status >= 400 && error.status < 600 ? error.status : failed;
    if (status >= 500) console.error(error);
    respond(response, status, error instanceof Error ? error.message : String(error));
  } finally {
    job?.signal.removeEventListener('abort', stop);
    attempt?.cutOff();
  }
}

/**
 * Makes a server run the handlers of these kinds for their timers, messages, calls, jobs and indexes, which pass none of its middleware.
 *
 * `server` is the result of Express's `app.listen`, Hono's `serve` or `createServer`, or Fastify's `app.server`.
 */
// eslint-disable-next-line @typescript-eslint/no-explicit-any -- Kind is invariant in its type.
export function attach<S extends Server>(server: S, kinds: readonly Kind<any>[]): S {
  if (typeof server?.getConnections !== 'function') throw new TypeError("attach() needs a server: the result of app.listen(), or Fastify's app.server");
  const definitions = new Map<string, Definition<unknown>>();
  for (const { name, definition } of kinds) {
    if (definitions.has(name)) throw new TypeError(`two kinds are called ${name}`);
    definitions.set(name, definition);
    definition.isAttached = true;
  }

  function take(request: IncomingMessage, response: ServerResponse): boolean {
    const [caller, kind] = [callerOf((name) => header(request.headers, name)), kindOf(request.headers)];
    const isPosted = !['client', 'hook'].includes(caller) && 'funk-state' in request.headers;
    const definition = isPosted ? definitions.get(kind) : undefined;
    if (definition) serve(definition, caller, request, response).catch((error: Error) => respond(response, 500, error.message));
    else if (request.url !== PATH) return false;
    else if (isPosted) respond(response, caller === 'job' ? EXCUSED : 500, `the program has no kind ${kind}; pass it to attach()`);
    else respond(response, 403, 'this path is reserved for the proxy');
    return true;
  }

  const emit = server.emit.bind(server) as (event: string, ...parameters: unknown[]) => boolean;
  server.emit = (event: string, ...parameters: unknown[]) =>
    (event === 'request' && take(...(parameters as [IncomingMessage, ServerResponse]))) || emit(event, ...parameters);
  return server;
}
