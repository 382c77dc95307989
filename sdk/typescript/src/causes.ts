// The cause of the calls that a request without a key makes. The proxy derives their idempotency keys from it (rule E28).
import { AsyncLocalStorage } from 'node:async_hooks';
import type { IncomingMessage, ServerResponse } from 'node:http';

/** `cause` is removed after the response, because what the request has started may run on for ever. */
const current = new AsyncLocalStorage<{ cause: string | undefined } | undefined>();

export const currentCause = (): string | undefined => current.getStore()?.cause;

/** Call it for each request of a server of `node:http`, before its listeners run. */
export function enterCause(request: IncomingMessage, response: ServerResponse): void {
  const cause = request.headers['funk-cause'];
  if (typeof cause !== 'string') {
    // The context of a connection may still be that of its last request.
    if (current.getStore()) current.enterWith(undefined);
    return;
  }
  const context: { cause: string | undefined } = { cause };
  current.enterWith(context);
  // A handler may continue in a listener for the body.
  const emit = request.emit.bind(request) as (...parameters: unknown[]) => boolean;
  request.emit = (...parameters: unknown[]) => current.run(context, emit, ...parameters);
  response.once('finish', () => (context.cause = undefined));
}

/** The same for any other server. */
export async function withCause<R>(request: Request, respond: () => R): Promise<Awaited<R>> {
  const context = { cause: request.headers.get('funk-cause') ?? undefined };
  if (context.cause === undefined || context.cause === currentCause()) return await respond();
  const response = await current.run(context, respond);
  context.cause = undefined;
  return response;
}
