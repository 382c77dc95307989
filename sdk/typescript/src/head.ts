// Adds a session's changes to the head of its response, beneath all middleware, so that none can drop them.
import { subscribe } from 'node:diagnostics_channel';
import type { IncomingMessage, ServerResponse } from 'node:http';
import { enterCause } from './causes.js';
import type { Session } from './session.js';

const OUTPUT = ['writeHead', 'flushHeaders', 'write', 'end'] as const;
type Output = (typeof OUTPUT)[number];

/** Closes a session when its response begins. If the changes need a call, the output waits for it. */
export class Head {
  /** Until this is set, the output passes unchanged. */
  session: Session | undefined;
  #state: 'open' | 'held' | 'passing' | 'replaced' = 'open';
  #held: [Output, unknown[]][] = [];
  readonly #inner: Partial<Record<Output, unknown>> = {};
  /** Those that middleware may have moved to a stream of its own, as `compression` does. */
  readonly #drainListeners = new Set<() => void>();

  constructor(readonly response: ServerResponse) {
    for (const name of OUTPUT) {
      if (Object.hasOwn(response, name)) this.#inner[name] = response[name];
      (response as Record<Output, unknown>)[name] = (...parameters: unknown[]) => this.#output(name, parameters);
    }
    // Only if the SDK has not seen the request arrive, and so is above the middleware.
    if (Object.hasOwn(response, 'on')) {
      const on = response.on.bind(response);
      Reflect.set(response, 'on', (event: string, listener: () => void) => {
        if (event === 'drain' && (this.#state === 'open' || this.#state === 'held')) this.#drainListeners.add(listener);
        return on(event, listener);
      });
    }
  }

  /** Whether the response has begun, and the program has not ended it. */
  get isStreaming(): boolean {
    return this.response.headersSent && !this.response.writableEnded && !this.#held.some(([name]) => name === 'end');
  }

  #output(name: Output, parameters: unknown[]): unknown {
    const { response, session } = this;
    if (session && this.#state === 'open') {
      const sending = session.close(name === 'writeHead' ? Number(parameters[0]) : response.statusCode);
      this.#state = 'passing';
      if (sending) void this.#hold(sending);
    }
    // Middleware that sees no head yet may write it again.
    const isRepeat = name === 'writeHead' && this.#held.length > 0;
    if (this.#state === 'held' && !isRepeat) this.#held.push([name, parameters]);
    else if (this.#state === 'replaced') callBack(parameters);
    else if (this.#state !== 'held') return this.#pass(name, parameters);
    return name === 'write' ? this.#state === 'replaced' : response;
  }

  #pass(name: Output, parameters: unknown[]): unknown {
    const { response, session } = this;
    if (name === 'writeHead' && session && this.#state === 'passing' && !response.headersSent) {
      // `end` writes the head through the middleware, which may change the status.
      if (session.hasDiscarded && Number(parameters[0]) < 400) {
        console.error(new Error('middleware has turned a failure into a success, whose changes were discarded; set the status earlier'));
        response.destroy();
      }
      for (const [header, value] of Object.entries(session.headers)) response.setHeader(header, value);
    }
    // Not looked up in advance: Express replaces the prototype.
    const inner = this.#inner[name] ?? Reflect.get(Object.getPrototypeOf(response) as object, name);
    return Reflect.apply(inner as () => unknown, response, parameters);
  }

  async #hold(sending: Promise<unknown>): Promise<void> {
    const { response } = this;
    this.#state = 'held';
    // Error handlers must not begin a second response meanwhile.
    Object.defineProperty(response, 'headersSent', { value: true, configurable: true });
    try {
      await sending.finally(() => Reflect.deleteProperty(response, 'headersSent'));
      this.#state = 'passing';
      for (const [name, parameters] of this.#held.splice(0)) this.#pass(name, parameters);
      if (!response.writableEnded && !response.writableNeedDrain) this.#drain();
    } catch (error) {
      this.#replace(error);
    }
  }

  /** Resumes the writers that `write` has paused while the output was held. */
  #drain(): void {
    const { response } = this;
    const own: unknown[] = response.rawListeners('drain');
    response.emit('drain');
    for (const listener of this.#drainListeners) if (!own.includes(listener)) listener.call(response);
  }

  /** If the error is the proxy's, the client gets that in place of this response. */
  #replace(error: unknown): void {
    const { response } = this;
    console.error(error);
    this.#state = 'replaced';
    for (const [, parameters] of this.#held.splice(0)) callBack(parameters);
    if (response.headersSent) return void response.destroy();
    for (const name of response.getHeaderNames()) response.removeHeader(name);
    this.#pass('writeHead', [500, { 'content-length': 0 }]);
    this.#pass('end', []);
  }
}

/** Completes output that is discarded. */
function callBack(parameters: unknown[]): void {
  const last = parameters.at(-1);
  if (typeof last === 'function') process.nextTick(last);
}

/** By state URL. */
const heads = new Map<string, Head>();

// Node publishes each request here before any listener of its server gets it.
subscribe('http.server.request.start', (published) => {
  const { request, response } = published as { request: IncomingMessage; response: ServerResponse };
  enterCause(request, response);
  const url = request.headers['funk-state'];
  // If the program forwards a request to itself, it is the first response that reaches the proxy.
  if (typeof url !== 'string' || heads.has(url)) return;
  heads.set(url, new Head(response));
  response.once('close', () => heads.delete(url));
});

/** The response that a server of `node:http` will send for a state URL. */
export const serverHead = (url: string): Head | undefined => heads.get(url);
