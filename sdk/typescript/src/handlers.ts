// The three ways to an entity: a handler for node:http or Express, a handler in the style of fetch, and no request at all.
import { readFile } from 'node:fs/promises';
import type { IncomingHttpHeaders, IncomingMessage, ServerResponse } from 'node:http';
import { callerOf, WrongCaller } from './caller.js';
import { Entity } from './entity.js';
import { FunkError } from './error.js';
import { escape, post, query } from './protocol.js';
import { Session } from './session.js';

type AnyHeaders = Headers | IncomingHttpHeaders;
type Next = (error?: unknown) => void;

/** Middleware and the handler of one request share its session, or the later one would see a stale value. */
const SESSION = Symbol('funk session');
type Incoming = { headers: AnyHeaders; [SESSION]?: Session };

function header(headers: AnyHeaders, name: string): string | undefined {
  return (typeof headers.get === 'function' ? headers.get(name) : (headers as IncomingHttpHeaders)[name])?.toString();
}

function required(headers: AnyHeaders, name: string): string {
  const value = header(headers, name);
  if (value !== undefined) return value;
  throw new FunkError(500, `the request has no ${name}; send it through "funk dev" or "funk proxy --state", with a key where --key or --route expects it`);
}

/** The key and the epoch of a request, such as the upgrade to a WebSocket, for later calls of `transaction`. */
export function ownership(headers: AnyHeaders): { key: string; epoch: string } {
  return { key: decodeURIComponent(required(headers, 'funk-key')), epoch: required(headers, 'funk-epoch') };
}

function open<T>(request: Incoming): { session: Session; entity: Entity<T>; isFirst: boolean } {
  const { headers } = request;
  const { key, epoch } = ownership(headers);
  const isFirst = !request[SESSION];
  const session = (request[SESSION] ??= new Session(required(headers, 'funk-state'), 'request', header(headers, 'funk-value')));
  const caller = callerOf((name) => header(headers, name));
  return { session, isFirst, entity: new Entity(session, key, epoch, header(headers, 'funk-timer'), header(headers, 'funk-job'), caller) };
}

/** Closes the session when the response begins. If the changes need a call, the output waits for it. */
function closeBeforeHead(session: Session, response: ServerResponse): void {
  let hasBegun = false;
  let held: (() => unknown)[] | undefined;

  function addHeaders() {
    for (const [name, value] of Object.entries(session.headers)) response.setHeader(name, value);
  }

  function release() {
    const calls = held ?? [];
    held = undefined;
    Reflect.deleteProperty(response, 'headersSent');
    return calls;
  }

  async function hold(sending: Promise<unknown>) {
    held = [];
    // Error handlers must not begin a second response meanwhile.
    Object.defineProperty(response, 'headersSent', { value: true, configurable: true });
    try {
      await sending;
      const calls = release();
      addHeaders();
      for (const call of calls) call();
      if (!response.writableEnded && !response.writableNeedDrain) response.emit('drain');
    } catch (error) {
      release();
      // The handler may still be writing.
      response.on('error', () => {});
      fail(response, error);
    }
  }

  function intercept<F extends (...parameters: never[]) => unknown>(original: F, whileHeld: unknown, hasStatus = false): F {
    return ((...parameters: never[]) => {
      if (!hasBegun) {
        hasBegun = true;
        const sending = session.close(hasStatus ? Number(parameters[0]) : response.statusCode);
        if (sending) void hold(sending);
        else addHeaders();
      }
      if (!held) return original.apply(response, parameters);
      held.push(() => original.apply(response, parameters));
      return whileHeld;
    }) as F;
  }

  response.writeHead = intercept(response.writeHead, response, true);
  response.flushHeaders = intercept(response.flushHeaders, undefined);
  response.write = intercept(response.write, false);
  response.end = intercept(response.end, response);
}

function fail(response: ServerResponse, error: unknown): void {
  console.error(error);
  if (response.writableEnded) return;
  if (response.headersSent) return void response.destroy();
  for (const name of response.getHeaderNames()) response.removeHeader(name);
  // If the error is the proxy's, the client gets that in place of this.
  response.writeHead(500, { 'content-length': 0 }).end();
}

/**
 * Makes a handler for Express or `node:http` from one that also takes the request's entity.
 *
 * The changes commit when the response begins, unless its status is 400 or higher. If the handler throws before that, they are
 * discarded. The error goes to Express, or else is logged, and the response is 500.
 */
export function nodeHandler<T, Request extends IncomingMessage = IncomingMessage, Response extends ServerResponse = ServerResponse>(
  handler: (entity: Entity<T>, request: Request, response: Response, next: Next) => unknown,
): (request: Request, response: Response, next?: Next) => Promise<void> {
  return async (request, response, next = (error) => fail(response, error)) => {
    try {
      const { session, entity, isFirst } = open<T>(request);
      if (response.headersSent) session.close(500);
      else if (isFirst) closeBeforeHead(session, response);
      await handler(entity, request, response, next);
    } catch (error) {
      await (request as Incoming)[SESSION]?.abort();
      if (error instanceof WrongCaller && !response.headersSent) response.writeHead(error.status, { 'content-type': 'text/plain' }).end(error.message);
      else next(error || new Error('the handler has thrown no error object'));
    }
  };
}

/**
 * Runs `handler` with the entity of a fetch-style request, such as Hono's `c.req.raw`. Respond with the result.
 *
 * The changes commit with that response, unless its status is 400 or higher, or the handler throws.
 */
export async function withEntity<T, R extends Response = Response>(request: Request, handler: (entity: Entity<T>) => R | Promise<R>): Promise<R> {
  const { session, entity, isFirst } = open<T>(request);
  try {
    const response = await handler(entity);
    if (!response?.headers) throw new TypeError('the handler of withEntity() must return a Response, which carries the changes');
    if (!isFirst) return response;
    await session.close(response.status);
    const added = Object.entries(session.headers);
    if (added.length === 0) return response;
    // A copy, because the original may be immutable, or shared between requests.
    const headers = new Headers(response.headers);
    for (const [name, value] of added) headers.set(name, value);
    return new Response(response.body, { status: response.status, statusText: response.statusText, headers }) as R;
  } catch (error) {
    await session.abort();
    if (error instanceof WrongCaller) return new Response(error.message, { status: error.status }) as R;
    throw error;
  }
}

/**
 * Runs one transaction outside a request, and returns once it is durable. If `work` throws, nothing changes.
 *
 * Fails with status 421 if another node owns the key, 412 if the key has changed its owner since `epoch`, and 503 while it moves.
 */
export async function transaction<T, R>(key: string, work: (entity: Entity<T>) => R | Promise<R>, { epoch }: { epoch?: string } = {}): Promise<R> {
  const file = process.env['FUNK_STATE_URL_FILE'];
  if (!file) throw new FunkError(500, 'FUNK_STATE_URL_FILE is not set; use "funk dev", or give the proxy and the program the same path in it');
  // Each start of the proxy writes a new URL.
  const begun = await post(`${await readFile(file, 'utf8')}?key=${escape(key)}&${query({ epoch })}`);
  const session = new Session(begun.location, 'outside');
  try {
    const result = await work(new Entity(session, key, begun.epoch));
    if (!session.isClosed) await session.end('commit');
    return result;
  } catch (error) {
    await session.abort();
    throw error;
  }
}
