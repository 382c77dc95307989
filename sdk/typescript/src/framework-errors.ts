// Notices the errors that reach a framework's error handler without passing the SDK: those of `next(error)`, of `reply.send(error)`, and of
// a plain handler behind middleware that has changed the entity. The error handler may respond with a success, which must commit nothing.
// No framework has a public hook for this, so test/frameworks.test.mjs checks each.
import type { IncomingMessage } from 'node:http';

/** Gets the request that has had an error. */
type OnError = (request: object) => void;
type ErrorHandler = (this: unknown, error: unknown, context: never, ...rest: unknown[]) => unknown;

const watched = new WeakSet<object>();

function noting(handler: ErrorHandler, note: (context: never) => void): ErrorHandler {
  return function (error, context, ...rest) {
    note(context);
    return handler.call(this, error, context, ...rest);
  };
}

type Router = { stack?: object[] };

/** Express passes each error to this method of its layers. Its name and that of the router differ in version 4. */
export function watchExpress(request: IncomingMessage, onError: OnError): void {
  const { app } = request as { app?: { _router?: Router; router?: Router } };
  const layer = (app?._router ?? app?.router)?.stack?.[0];
  const prototype = layer && (Object.getPrototypeOf(layer) as Record<string, ErrorHandler | undefined>);
  if (!prototype || watched.has(prototype)) return;
  watched.add(prototype);
  for (const name of ['handleError', 'handle_error']) {
    const handler = prototype[name];
    if (handler) prototype[name] = noting(handler, onError);
  }
}

/** It also follows a later call of `onError`. */
export function watchHono(app: object, onError: OnError): void {
  let handler = Reflect.get(app, 'errorHandler') as ErrorHandler | undefined;
  if (typeof handler !== 'function' || !('onError' in app)) return;
  Object.defineProperty(app, 'errorHandler', {
    configurable: true,
    get: () => handler && noting(handler, (context: { req: { raw: Request } }) => onError(context.req.raw)),
    set: (next: ErrorHandler) => (handler = next),
  });
}

/** Fastify sets this property before it calls an error handler. */
export function hasFastifyFailed(reply: object): boolean {
  return Object.getOwnPropertySymbols(reply).some(({ description }) => description === 'fastify.reply.nextErrorHandler');
}
