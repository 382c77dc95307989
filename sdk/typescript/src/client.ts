// Uses only web APIs, so that it can be bundled for a browser.
import { json, type Codec } from './codecs.js';
import { FunkError } from './error.js';
import { parseGuarded } from './numbers.js';

export { bytes, json, text, type Codec } from './codecs.js';
export { FunkError };

const RETRIED_STATUSES = [502, 503, 504];
const FIRST_BACKOFF_MS = 50;
const MAX_BACKOFF_MS = 1000;
/** Three times the interval of the proxy's keep-alive comments. */
const STREAM_IDLE_TIMEOUT_MS = 45_000;
/** The event of the largest entry fits, even if that has only line breaks. */
const MAX_EVENT_CHARACTERS = 4 << 20;

/** The headers and the timeouts of a `Client`. */
export interface ClientOptions {
  /** Sent with each request. */
  headers?: Record<string, string>;
  /** Seconds for a request with all its retries: 60. Keep it below the proxy's `--keep-idempotency-keys`. */
  timeout?: number;
  /** Seconds for one attempt: 35, which is above the proxy's default deadline. */
  attemptTimeout?: number;
}

/** The options of `Client.follow`. */
export interface FollowOptions<T> {
  /** The id of the last entry that the caller has. */
  after?: string;
  /** The codec of the entries: `json` by default. */
  codec?: Codec<T>;
  /** Stops the loop, which then throws the signal's reason. */
  signal?: AbortSignal;
  /** Called if entries were deleted before they were read; the oldest entry follows. Without it, that is an error with status 410. */
  onTrimmed?: () => void;
  /** Gets the last failure each time that reconnecting has failed for the client's `timeout`. Throw to stop. `console.error` by default. */
  onError?: (error: unknown) => unknown;
}

/** A signal that aborts with its parent, or after a timeout that can be set anew. */
function watchdog(parent?: AbortSignal | null) {
  parent?.throwIfAborted();
  const controller = new AbortController();
  const abort = () => controller.abort(parent?.reason);
  let timer: ReturnType<typeof setTimeout> | undefined;
  parent?.addEventListener('abort', abort);
  return {
    signal: controller.signal,
    set(ms: number) {
      clearTimeout(timer);
      // A longer delay would overflow, and fire at once.
      timer = setTimeout(() => controller.abort(new DOMException('the request timed out', 'TimeoutError')), Math.min(ms, 2 ** 31 - 1));
    },
    stop() {
      clearTimeout(timer);
      parent?.removeEventListener('abort', abort);
    },
  };
}

// Browsers have `randomUUID` only on secure pages.
const randomKey = () => crypto.getRandomValues(new Uint32Array(4)).join('-');

/** The delays between the attempts of one request. They are random, so that clients that have failed together do not return together. */
class Backoff {
  failures = 0;
  #retryAfterMs = 0;

  /** Reads `Retry-After`, which has seconds or a date. */
  observe(response: Response): void {
    const value = response.headers.get('retry-after') ?? '';
    this.#retryAfterMs = (/^\d+$/.test(value) ? Number(value) * 1000 : Date.parse(value) - Date.now()) || 0;
  }

  nextMs(): number {
    const least = Math.max(Math.min(FIRST_BACKOFF_MS * 2 ** this.failures++, MAX_BACKOFF_MS) / 2, this.#retryAfterMs);
    this.#retryAfterMs = 0;
    return least * (1 + Math.random());
  }
}

async function sleep(ms: number, signal?: AbortSignal | null): Promise<void> {
  const alarm = watchdog(signal);
  alarm.set(ms);
  await new Promise((resolve) => alarm.signal.addEventListener('abort', resolve));
  alarm.stop();
}

/** Parses an event as the proxy writes it. */
function parseEvent(block: string) {
  const lines = block.split('\n');
  const field = (name: string) => lines.filter((line) => line.startsWith(name)).map((line) => line.slice(name.length).replace(/^ /, ''));
  return { type: field('event:')[0], id: field('id:')[0], data: field('data:'), isComment: block.startsWith(':') };
}

/**
 * An HTTP client whose requests take effect once, whichever nodes fail meanwhile.
 *
 * {@link Client.fetch} describes its retries. `funk-cluster/client` exports it without any import of Node's, so it also runs in a browser.
 */
export class Client {
  readonly #url: string;
  readonly #options: Required<ClientOptions>;

  /** `url` is that of a proxy or a load balancer. Paths are appended to it. */
  constructor(url: string, { headers = {}, timeout = 60, attemptTimeout = 35 }: ClientOptions = {}) {
    if (!/^https?:\/\/[^/]/.test(url)) throw new TypeError(`the client needs a URL such as http://127.0.0.1:8080, not ${url}`);
    this.#url = url.replace(/\/$/, '');
    this.#options = { headers, timeout, attemptTimeout };
  }

  /**
   * Like `fetch`, but retries after network errors, 502, 503 and 504, with one `Idempotency-Key`. It backs off for a random time,
   * and at least for `Retry-After`. Both bodies are buffered.
   *
   * At the timeout it throws the last failure. The request may then have taken effect.
   */
  async fetch(path: string, init: RequestInit = {}): Promise<Response> {
    const request = this.#request(path, init);
    const { url, method, headers } = request;
    const body = request.body && (await request.blob());
    if (!['GET', 'HEAD', 'OPTIONS'].includes(method) && !headers.has('idempotency-key')) headers.set('idempotency-key', randomKey());
    const deadline = performance.now() + this.#options.timeout * 1000;
    for (const backoff = new Backoff(); ; ) {
      const attempt = watchdog(init.signal);
      let delayMs: number;
      try {
        attempt.set(Math.min(this.#options.attemptTimeout * 1000, deadline - performance.now()));
        const response = await fetch(url, { ...init, headers, body, signal: attempt.signal });
        backoff.observe(response);
        if (RETRIED_STATUSES.includes(response.status)) throw new FunkError(response.status, await response.text());
        // A body that breaks needs a retry too.
        const content = await response.arrayBuffer();
        return new Response(content.byteLength > 0 ? content : null, response);
      } catch (error) {
        delayMs = backoff.nextMs();
        if (performance.now() + delayMs >= deadline) throw error;
      } finally {
        attempt.stop();
      }
      await sleep(delayMs, init.signal);
    }
  }

  /** Returns the response's JSON, and throws a `FunkError` for any status but 2xx. An empty body is `undefined`. */
  get<T>(path: string): Promise<T> {
    return this.#json('GET', path);
  }

  /** Sends POST with a JSON body. The result is as for `get`. */
  post<T>(path: string, body?: unknown): Promise<T> {
    return this.#json('POST', path, body);
  }

  /** Sends PUT with a JSON body. The result is as for `get`. */
  put<T>(path: string, body?: unknown): Promise<T> {
    return this.#json('PUT', path, body);
  }

  /** Sends DELETE. The result is as for `get`. */
  delete<T>(path: string): Promise<T> {
    return this.#json('DELETE', path);
  }

  /** The entries of the log that `path` follows, each once and in order. It reconnects until the loop is left or `signal` aborts. */
  async *follow<T>(path: string, { after, codec = json, signal, onTrimmed, onError = console.error }: FollowOptions<T> = {}): AsyncGenerator<{ id: string; value: T }> {
    let failingSince: number | undefined;
    for (const backoff = new Backoff(); ; ) {
      const request = this.#request(path, { headers: { accept: 'text/event-stream', ...(after && { 'last-event-id': after }) } });
      let failure: unknown = new FunkError(503, `the event stream of ${path} keeps ending at once; check that the cluster serves its key`);
      for await (const { type, id, data, isComment } of this.#events(request, backoff, signal, (error) => (failure = error))) {
        // A proxy that cannot reach the owner sends only `retry`.
        if (id !== undefined || isComment) failingSince = undefined;
        after = id ?? after;
        if (type === 'trimmed') {
          if (!onTrimmed) throw new FunkError(410, 'the log was trimmed past this position; follow it anew, or pass onTrimmed');
          onTrimmed();
        } else if (id && data.length > 0) {
          backoff.failures = 0;
          const stored = data.join('\n');
          yield { id, value: codec.decode(type === 'base64' ? Uint8Array.from(atob(stored), (byte) => byte.charCodeAt(0)) : stored) };
        }
      }
      signal?.throwIfAborted();
      failingSince ??= performance.now();
      if (performance.now() - failingSince >= this.#options.timeout * 1000) {
        failingSince = performance.now();
        await onError(failure);
      }
      await sleep(backoff.nextMs(), signal);
    }
  }

  /** The events of one connection. Throws only if a retry would not help. */
  async *#events(request: Request, backoff: Backoff, signal: AbortSignal | undefined, failed: (error: unknown) => void) {
    const attempt = watchdog(signal);
    try {
      attempt.set(this.#options.attemptTimeout * 1000);
      const response = await fetch(request.url, { headers: request.headers, signal: attempt.signal });
      backoff.observe(response);
      if (!response.ok) throw new FunkError(response.status, await response.text());
      if (!response.body || !response.headers.get('content-type')?.startsWith('text/event-stream')) {
        throw new FunkError(response.status, 'the response is no event stream; call entity.follow() in its handler');
      }
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      for (let rest = ''; rest.length <= MAX_EVENT_CHARACTERS; ) {
        attempt.set(STREAM_IDLE_TIMEOUT_MS);
        const { done, value } = await reader.read();
        if (done) return;
        const blocks = (rest + value).split('\n\n');
        rest = blocks.pop() ?? '';
        yield* blocks.map(parseEvent);
      }
      throw new FunkError(413, 'an event is larger than any entry of a log; check the path');
    } catch (error) {
      if (error instanceof FunkError && !RETRIED_STATUSES.includes(error.status)) throw error;
      failed(error);
    } finally {
      attempt.stop();
      // Closes the connection.
      attempt.set(0);
    }
  }

  #request(path: string, init: RequestInit): Request {
    const headers = new Headers(this.#options.headers);
    new Headers(init.headers).forEach((value, name) => headers.set(name, value));
    return new Request(`${this.#url}/${path.replace(/^\//, '')}`, { ...init, headers, signal: null });
  }

  async #json<T>(method: string, path: string, body?: unknown): Promise<T> {
    const content = body === undefined ? {} : { body: json.encode(body), headers: { 'content-type': 'application/json' } };
    const response = await this.fetch(path, { method, ...content });
    const text = await response.text();
    if (!response.ok) throw new FunkError(response.status, text);
    return (text ? parseGuarded(text) : undefined) as T;
  }
}
