// Takes what the proxy posts for kinds from a server, before any middleware can see it.
import type { IncomingMessage, ServerResponse } from 'node:http';
import type { Server } from 'node:net';
import { buffer } from 'node:stream/consumers';
import { withCause } from './causes.js';
import { watchHono } from './framework-errors.js';
import { abortRequest } from './handlers.js';
import { Registry, type AnyKind, type Responder } from './posted.js';
import { endpointsOfServer, endpointsOfTable } from './routes.js';

const PATH = '/.funk';
const RESERVED = 'this path is reserved for the proxy';

const contentType = (status: number) => (status < 400 ? 'application/json' : 'text/plain; charset=utf-8');

/**
 * Makes a server run the handlers of these kinds for their timers, messages, calls, jobs and indexes, which pass none of its middleware.
 * It also declares the routes of their handlers for Express and Fastify.
 *
 * `server` is the result of Express's `app.listen` or of `createServer`, or Fastify's `app.server`.
 */
export function attach<S extends Server>(server: S, kinds: readonly AnyKind[]): S {
  if (typeof server?.getConnections !== 'function') throw new TypeError("attach() needs a server: the result of app.listen(), or Fastify's app.server; or use attachFetch()");
  const registry = new Registry(kinds, () => endpointsOfServer(server));

  function take(request: IncomingMessage, response: ServerResponse): boolean {
    const respond: Responder = (status, body, headers) => {
      if (response.destroyed) return;
      response.statusCode = status;
      for (const [name, value] of Object.entries({ ...headers })) response.setHeader(name, value);
      if (body && !headers?.['content-type']) response.setHeader('content-type', contentType(status));
      response.end(body);
    };
    if (registry.accepts(request.headers, request.url === PATH)) void registry.serve({ request, response, read: () => buffer(request), respond });
    else if (request.url === PATH) respond(403, RESERVED);
    else return false;
    return true;
  }

  const emit = server.emit.bind(server) as (event: string, ...parameters: unknown[]) => boolean;
  server.emit = (event: string, ...parameters: unknown[]) =>
    (event === 'request' && take(...(parameters as [IncomingMessage, ServerResponse]))) || emit(event, ...parameters);
  return server;
}

/** An application in the style of `fetch`, such as a `Hono`. */
export interface FetchApp<Rest extends unknown[], Result> {
  /** Gets the requests of clients. */
  fetch?: (request: Request, ...rest: Rest) => Result;
  /** The routes of Hono or of `Bun.serve`. Those with the handler of a kind are declared. */
  routes?: object;
}

/**
 * Does what `attach` does, for a server that takes a function from `Request` to `Response`. Other requests go to `app`, or get 404.
 *
 * @example
 * serve({ fetch: attachFetch([carts], hono) });                    // Hono
 * Bun.serve({ routes, fetch: attachFetch([carts], { routes }) });  // Bun
 * export const POST = attachFetch([carts]);                        // Next.js, in app/.funk/route.ts
 */
export function attachFetch<Rest extends unknown[] = unknown[], Result = never>(
  kinds: readonly AnyKind[],
  app: FetchApp<Rest, Result> | ((request: Request, ...rest: Rest) => Result) = {},
): (request: Request, ...rest: Rest) => Promise<Response | Awaited<NoInfer<Result>>> {
  const inner = typeof app === 'function' ? { fetch: app } : app;
  watchHono(inner, abortRequest);
  const registry = new Registry(kinds, () => endpointsOfTable(inner.routes));
  return async (request, ...rest): Promise<Response | Awaited<Result>> => {
    const isReserved = request.url.endsWith(PATH) && new URL(request.url).pathname === PATH;
    if (!registry.accepts(request.headers, isReserved)) {
      if (isReserved) return new Response(RESERVED, { status: 403 });
      return inner.fetch ? await withCause(request, () => inner.fetch?.(request, ...rest) as Result) : new Response(null, { status: 404 });
    }
    // Bun passes its server, which would close the connection of a job after 10 s.
    const server = rest[0] as { timeout?: unknown } | undefined;
    if (typeof server?.timeout === 'function') server.timeout(request, 0);
    return new Promise<Response>((resolve) => {
      const respond: Responder = (status, body, headers) => resolve(new Response(body || null, { status, headers: { ...(body && { 'content-type': contentType(status) }), ...headers } }));
      void registry.serve({ request, read: async () => new Uint8Array(await request.arrayBuffer()), respond });
    });
  };
}
