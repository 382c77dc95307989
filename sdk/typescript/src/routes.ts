// Finds the routes of a program's entities in its framework, for `funk dev` and `funk routes`.
import { subscribe } from 'node:diagnostics_channel';
import type { Server } from 'node:net';

/** What a route needs to know about a kind. */
interface Target {
  name: string;
  state: string | undefined;
}

/** A path in a framework's syntax, and one of its handlers. */
export type Endpoint = [path: string, handler: unknown];

/** The handlers that take their key from a parameter of their path. */
const keyed = new WeakMap<object, { kind: Target; parameter: string }>();

export function markKeyed<Handler extends object>(handler: Handler, kind: Target, parameter: unknown): Handler {
  if (typeof parameter === 'string') keyed.set(handler, { kind, parameter });
  return handler;
}

/** Completes a route in the syntax of `--route`. */
export function routeTo({ name, state }: Target, route: string): string {
  return `${route} kind=${name}${state && !route.includes(' state=') ? ` state=${state}` : ''}`;
}

/** The segments of a path, as far as they have fixed positions. */
function segmentsOf(path: string, parameter = ''): string[] {
  // The patterns of parameters are `:id{...}` in Hono, and `:id(...)` in Fastify. `{/...}` is an optional part in Express.
  const bare = path.replace(/(:\w+)(\{(?![/.])[^/]*\}|\([^/]*\))(?=\/|$)/g, '$1').replace(/\{\/.*/, '');
  const segments: string[] = [];
  for (const segment of bare.split('/').filter(Boolean)) {
    if (/[*?{(]/.test(segment)) break;
    if (segment === `:${parameter}`) segments.push('{key}');
    else segments.push(/^[\w.~@$+-]+$/.test(segment) ? segment : '*');
  }
  return segments;
}

/** Whether a route would take a fixed segment of another path for its key, as `/orders/{key}` does with `/orders/search`. */
function captures(route: string[], path: string[]): boolean {
  return route.length <= path.length && route.every((segment, at) => (segment === '{key}' ? path[at] !== '*' : ['*', path[at]].includes(segment)));
}

const prefixOf = (route: string) => route.replace(/ .*/, '').split('/').filter(Boolean);

/** The routes that the kinds list, and those of the endpoints. */
export function declareRoutes(listed: string[], endpoints: Endpoint[]): string[] {
  const routes = new Set(listed);
  for (const [path, handler] of endpoints) {
    const mark = keyed.get(handler as object);
    const segments = segmentsOf(path, mark?.parameter);
    if (mark && segments.filter((segment) => segment === '{key}').length === 1) routes.add(routeTo(mark.kind, `/${segments.join('/')}`));
  }
  const prefixes = [...routes].map(prefixOf);
  for (const [path] of endpoints) {
    const segments = segmentsOf(path);
    const isCaptured = prefixes.some((prefix) => prefix.includes('{key}') && captures(prefix, segments));
    const hasOwnRoute = prefixes.some((prefix) => prefix.every((segment, at) => segment.replace('{key}', '*') === segments[at]));
    if (isCaptured && !hasOwnRoute) routes.add(`/${segments.join('/')} key=none`);
  }
  return [...routes];
}

interface ExpressRouter {
  stack?: { handle: ExpressRouter; route?: ExpressRouter & { path: unknown }; rawPath?: unknown; slash?: boolean; regexp?: { fast_slash?: boolean } }[];
}

function expressEndpoints(router: ExpressRouter | undefined, base = ''): Endpoint[] {
  return (router?.stack ?? []).flatMap(({ handle, route, rawPath, slash, regexp }) => {
    // Older versions of Express keep the path of `use` only if it is the root.
    const paths = [route?.path ?? rawPath ?? (slash || regexp?.fast_slash ? '' : [])].flat().filter((path) => typeof path === 'string');
    return paths.flatMap((path): Endpoint[] => [[base + path, handle], ...expressEndpoints(route ?? handle, base + path)]);
  });
}

interface Fastify {
  server: Server;
  addHook(name: 'onRoute', hook: (route: { url: string; handler: unknown }) => void): void;
}

const fastifyEndpoints = new WeakMap<Server, Endpoint[]>();

// Fastify publishes each application here before it has a route, and has no list of them later.
subscribe('fastify.initialization', (published) => {
  const { fastify } = published as { fastify: Fastify };
  const endpoints: Endpoint[] = [];
  fastifyEndpoints.set(fastify.server, endpoints);
  fastify.addHook('onRoute', ({ url, handler }) => void endpoints.push([url, handler]));
});

/** The endpoints of the Express or Fastify application on a server. */
export function endpointsOfServer(server: Server): Endpoint[] {
  const apps = server.listeners('request') as { lazyrouter?: unknown; _router?: ExpressRouter; router?: ExpressRouter }[];
  // Reading `router` throws in Express 4.
  return fastifyEndpoints.get(server) ?? apps.flatMap((app) => expressEndpoints(app.lazyrouter ? app._router : app.router));
}

/** Hono wraps the handlers of a nested application that has its own `onError`. */
type HonoHandler = { __COMPOSED_HANDLER?: HonoHandler };
const unwrap = (handler: HonoHandler): HonoHandler => (handler.__COMPOSED_HANDLER ? unwrap(handler.__COMPOSED_HANDLER) : handler);

/** The endpoints in Hono's array, or in Bun's object, which maps each path to a handler or to one for each method. */
export function endpointsOfTable(table: object = {}): Endpoint[] {
  if (Array.isArray(table)) return table.map(({ path, handler = {} }: { path: string; handler?: HonoHandler }) => [path, unwrap(handler)]);
  return Object.entries(table).flatMap(([path, entry]) => [entry, ...Object.values(entry ?? {})].map((handler): Endpoint => [path, handler]));
}
