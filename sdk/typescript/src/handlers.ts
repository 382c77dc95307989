// The ways from a request to its entity: handlers for node:http and Express, for Fastify, and in the style of fetch.
import type { IncomingHttpHeaders, IncomingMessage, ServerResponse } from 'node:http';
import { callerOf, WrongCaller } from './caller.js';
import { running } from './calls.js';
import { cancelWith, cancelWithSignal } from './cancellation.js';
import { DEFAULT_KIND, Definition } from './definition.js';
import { Entity } from './entity.js';
import { contentTypeOf, FunkError, isForClient, PlatformError } from './error.js';
import { hasFastifyFailed, watchExpress } from './framework-errors.js';
import { Head, serverHead } from './head.js';
import { isKey, isSpellingOf, NoncanonicalKey } from './keys.js';
import { checkTokenByFile, ForeignRequest, requireOwnProxy, type Peer } from './own-proxy.js';
import { Session } from './session.js';

export type AnyHeaders = Headers | IncomingHttpHeaders;
export type Next = (error?: unknown) => void;
/** What the SDK uses of Fastify's request and reply. */
export type FastifyLike<Raw> = { raw: Raw };

/** The entity that a handler of a `Kind` is written for. */
export interface Expected<T> {
  definition: Definition<T>;
  key: unknown;
  /** Set for a registered handler. Its work may have been stored under a key that is no longer canonical. */
  isPosted?: boolean;
}

/** Middleware and the handler of one request share its session, or the later one would see a stale value. */
const SESSION = Symbol('funk session');
type Incoming = { headers: AnyHeaders; signal?: AbortSignal; [SESSION]?: Session };

export function header(headers: AnyHeaders, name: string): string | undefined {
  return (typeof headers.get === 'function' ? headers.get(name) : (headers as IncomingHttpHeaders)[name])?.toString();
}

function required(headers: AnyHeaders, name: string): string {
  const value = header(headers, name);
  if (value !== undefined) return value;
  throw new FunkError(500, `the request has no ${name}; send it through "funk dev" or "funk proxy --state", with a key where --key or --route expects it`);
}

export function identityOf(headers: AnyHeaders): { key: string; epoch: string } {
  return { key: decodeURIComponent(required(headers, 'funk-key')), epoch: required(headers, 'funk-epoch') };
}

/**
 * The key and the epoch of a request, such as the upgrade to a WebSocket, for later calls of `transaction`.
 *
 * Throws a `FunkError` with status 403 if the request is not from the proxy of FUNK_STATE_URL_FILE.
 */
export function ownership(headers: AnyHeaders): { key: string; epoch: string } {
  const identity = identityOf(headers);
  // Without the file no transaction can follow.
  checkTokenByFile(header(headers, 'funk-token'));
  return identity;
}

/** The connection of a request, if a server of `node:http` has accepted it. */
export function peerOf(request: IncomingMessage | Request): Peer {
  return 'socket' in request ? request.socket : serverHead(header(request.headers, 'funk-state') ?? '')?.response.socket;
}

/** Fails if a request has a state URL, and is not from the program's own proxy. */
function admit(request: IncomingMessage | Request): Promise<void> | undefined {
  return header(request.headers, 'funk-state') === undefined ? undefined : requireOwnProxy(peerOf(request), header(request.headers, 'funk-token'));
}

export function kindOf(headers: AnyHeaders): string {
  return header(headers, 'funk-kind') ?? DEFAULT_KIND;
}

/** Fails unless the proxy has locked the entity that the program has authorised. A 500 has no key, which may be a secret. */
export function verify<T>(headers: AnyHeaders, { definition, key, isPosted }: Expected<T>): void {
  const { name } = definition;
  const hint = `declare this path with attach() or the kind's option routes, and run "funk routes" again; or add --route '/PATH/{key} kind=${name}'`;
  if (!isKey(key)) throw new FunkError(500, `the handler of the kind ${name} has no key; check the name of its parameter`);
  if (header(headers, 'funk-state') === undefined) throw new FunkError(500, `the request has no entity; send it through "funk dev" or "funk proxy --state", and ${hint}`);
  if (kindOf(headers) !== name) throw new FunkError(500, `the handler is for the kind ${name}, but the proxy has used ${kindOf(headers)}; ${hint}`);
  const written = identityOf(headers).key;
  if (!isPosted) definition.checkKey(written);
  if (Number.isNaN(key)) throw new NoncanonicalKey();
  if (written === String(key)) return;
  if (isSpellingOf(written, key)) throw new NoncanonicalKey(written, key);
  throw new FunkError(500, `the proxy has used another key than the handler of the kind ${name}; ${hint}`);
}

/** `response` is the one that the framework has, if any. */
export function open<T>(request: Incoming, response: ServerResponse | undefined, expected?: Expected<T>) {
  const get = (name: string) => header(request.headers, name);
  if (expected) verify(request.headers, expected);
  const [identity, url] = [identityOf(request.headers), required(request.headers, 'funk-state')];
  const own = serverHead(url);
  const existing = request[SESSION] ?? own?.session;
  const session = (request[SESSION] = existing ?? new Session(url, 'request', get('funk-value'), own !== undefined));
  const caller = callerOf(get);
  const head = existing ? undefined : (own ?? (response && new Head(response)));
  if (head) {
    if (head.response.headersSent) void session.close(500);
    else head.session = session;
    // A stream must not end as a success.
    session.onLateWrite = () => head.isStreaming && head.response.destroy();
    cancelWith(head.response, session.controller, caller === 'job' && !expected?.isPosted);
  } else if (!existing && request.signal) {
    cancelWithSignal(request.signal, session.controller);
  }
  const failure = get('funk-failure');
  // Spelt out, because spreading two objects into one is slow in V8.
  const origin = {
    kind: kindOf(request.headers),
    key: identity.key,
    epoch: identity.epoch,
    caller,
    timerName: get('funk-timer'),
    jobName: get('funk-job'),
    jobFailure: failure && decodeURIComponent(failure),
    attempt: get('funk-attempt'),
    planned: caller === 'timer' ? get('funk-planned') : undefined,
    traceparent: get('traceparent'),
  };
  return { session, origin, entity: new Entity<T>(session, origin, expected?.definition), isFirst: !existing };
}

/** Runs a handler. If it throws, its changes are discarded, even if an error handler then responds with success. */
export async function runHandler<R>(session: Session, handler: () => R): Promise<Awaited<R>> {
  try {
    // Tracking the context slows all promises of the process down, and only a `Kind` needs it.
    return await (Definition.isUsed ? running.run(session, handler) : handler());
  } catch (error) {
    await session.abort();
    throw error;
  }
}

/** Discards the changes of a request, if it has opened its entity. */
export const abortRequest = (request: object): void => void (request as Incoming)[SESSION]?.abort();

function fail(response: ServerResponse, error: unknown): void {
  console.error(error);
  if (response.writableEnded) return;
  if (response.headersSent) return void response.destroy();
  for (const name of response.getHeaderNames()) response.removeHeader(name);
  if (error instanceof FunkError && !(error instanceof PlatformError) && isForClient(error)) {
    return void response.writeHead(error.status, { 'content-type': contentTypeOf(error) }).end(error.message);
  }
  // If the error is the proxy's, the client gets that in place of this.
  response.writeHead(500, { 'content-length': 0 }).end();
}

const isClientMistake = (error: unknown) => error instanceof ForeignRequest || error instanceof WrongCaller || error instanceof NoncanonicalKey;

/** Opens the entity and runs its handler. Responds to a wrong sender, caller or spelling, and throws all other errors. `reply` is Fastify's. */
export async function serveNode<T, R>(request: IncomingMessage, response: ServerResponse, expected: Expected<T> | undefined, handler: (entity: Entity<T>) => R, reply?: object) {
  try {
    const admitting = admit(request);
    if (admitting) await admitting;
    const { session, entity } = open<T>(request, response, expected);
    if (reply) session.hasFailed = () => hasFastifyFailed(reply);
    else watchExpress(request, abortRequest);
    return await runHandler(session, () => handler(entity));
  } catch (error) {
    if (!isClientMistake(error) || response.headersSent) throw error || new Error('the handler has thrown no error object');
    return void response.writeHead(error.status, { 'content-type': 'text/plain; charset=utf-8' }).end(error.message);
  }
}

export function makeNodeHandler<T, Request extends IncomingMessage, Response extends ServerResponse>(
  handler: (entity: Entity<T>, request: Request, response: Response, next: Next) => unknown,
  expect?: (request: Request) => Expected<T>,
): (request: Request, response: Response, next?: Next) => Promise<void> {
  return async (request, response, next = (error) => fail(response, error)) => {
    const serve = (rawRequest: IncomingMessage, rawResponse: ServerResponse, reply?: object) =>
      serveNode(rawRequest, rawResponse, expect?.(request), (entity) => handler(entity, request, response, next), reply);
    // Fastify has wrappers, sends what a handler returns, and catches what it throws.
    if ('raw' in response && 'raw' in request) return serve(request.raw as IncomingMessage, response.raw as ServerResponse, response) as Promise<void>;
    try {
      await serve(request, response);
    } catch (error) {
      next(error);
    }
  };
}

/**
 * Makes a handler for Express or `node:http` from one that also takes the request's entity.
 *
 * The changes commit when the response begins, unless its status is 400 or higher. If the handler throws before that, they are
 * discarded. The error goes to Express, or else is logged, and the response is 500, or has the status of a handler's `FunkError`.
 */
export function nodeHandler<T, Request extends IncomingMessage = IncomingMessage, Response extends ServerResponse = ServerResponse>(
  handler: (entity: Entity<T>, request: Request, response: Response, next: Next) => unknown,
): (request: Request, response: Response, next?: Next) => Promise<void> {
  return makeNodeHandler(handler);
}

/** `context` is Hono's. */
export async function serveFetch<T, R extends Response>(request: Request, expected: Expected<T> | undefined, handler: (entity: Entity<T>) => R | Promise<R>, context?: { error?: unknown }): Promise<R> {
  try {
    const admitting = admit(request);
    if (admitting) await admitting;
    const { session, entity, isFirst } = open<T>(request, undefined, expected);
    if (context) session.hasFailed = () => context.error !== undefined;
    return await runHandler(session, async () => {
      const response = await session.untilResponse(() => handler(entity));
      if (!response?.headers) throw new TypeError('the handler of withEntity() must return a Response, whose status decides about the changes');
      if (!isFirst) return response;
      if (response.status >= 400) await session.abort();
      if (session.writesHead) return response;
      await session.close(response.status);
      const added = Object.entries(session.headers);
      if (added.length === 0) return response;
      // A copy, because the original may be immutable, or shared between requests.
      const headers = new Headers(response.headers);
      for (const [name, value] of added) headers.set(name, value);
      return new Response(response.body, { status: response.status, statusText: response.statusText, headers }) as R;
    });
  } catch (error) {
    if (isClientMistake(error)) return new Response(error.message, { status: error.status }) as R;
    throw error;
  }
}

/**
 * Runs `handler` with the entity of a fetch-style request, such as Hono's `c.req.raw`. Respond with the result.
 *
 * The changes commit with the response, unless its status is 400 or higher, or the handler throws.
 */
export function withEntity<T, R extends Response = Response>(request: Request, handler: (entity: Entity<T>) => R | Promise<R>): Promise<R> {
  return serveFetch(request, undefined, handler);
}
