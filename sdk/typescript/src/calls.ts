// What reaches other entities: calls, queries, schedules, and waiting for a job. They work on any node, with or without an entity.
import { AsyncLocalStorage } from 'node:async_hooks';
import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { currentCause } from './causes.js';
import { json } from './codecs.js';
import { FunkError, PlatformError } from './error.js';
import { JobFailed } from './failures.js';
import { decodeReply, encodeMessage, type Message } from './messages.js';
import { address, bodyOf, checkName, never, query, request, secretUrl, type Body, type Stored } from './protocol.js';
import type { Session } from './session.js';
import { presentHeaders } from './spans.js';
import { enclosingTry, tryHasEnded } from './tries.js';

const RETRY_TIMEOUT_MS = 20_000;
const FIRST_BACKOFF_MS = 50;
const MAX_BACKOFF_MS = 1000;
/** The proxy allows no longer wait. */
export const MAX_WAIT_SECONDS = 60;
/** Fewer failures of a schedule are normal while a node starts. */
const FAILURES_PER_WARNING = 60;

/** The session whose handler is running. The proxy finds cycles among the calls that use their sessions' URLs. */
export const running = new AsyncLocalStorage<Session | undefined>();

/** The options of a call. */
export interface CallOptions {
  /** Calls of one entity with the same key take effect once. By default it is derived from the request, message, timer, job or step that makes the call. */
  idempotencyKey?: string | undefined;
  /** The trace context. By default it is that of the present OpenTelemetry span, or else that of the caller's entity. */
  traceparent?: string | undefined;
}

const isDisconnected = (error: unknown) => ['ECONNREFUSED', 'ECONNRESET', 'EPIPE'].includes(String((error as NodeJS.ErrnoException).code));
const isTransient = (error: unknown) => (error instanceof PlatformError ? [502, 503, 504].includes(error.status) : isDisconnected(error));
const isExpired = (error: unknown) => error instanceof PlatformError && error.status === 410;

async function withBackoff<R>(session: Session | undefined, attempt: () => Promise<R>, isRetryable: (error: unknown) => boolean, signal?: AbortSignal): Promise<R> {
  for (let failures = 0, deadline; ; failures++) {
    if (session?.isSuspended) return never();
    try {
      return await attempt();
    } catch (error) {
      if (session?.isSuspended) return never();
      deadline ??= performance.now() + RETRY_TIMEOUT_MS;
      if (!isRetryable(error) || performance.now() >= deadline) throw error;
    }
    await sleep(Math.min(FIRST_BACKOFF_MS * 2 ** failures, MAX_BACKOFF_MS) * (0.5 + Math.random() / 2), undefined, { signal });
  }
}

/** Retries with the session's URL while that is open, and otherwise with the secret one. */
export function retry<R>(session: Session | undefined, attempt: (url: string) => Promise<R>, signal?: AbortSignal, isRetryable = isTransient): Promise<R> {
  let live: Session | undefined;
  async function once() {
    live = session?.isClosed === false ? session : undefined;
    await live?.ready();
    return attempt(live?.url ?? (await secretUrl()));
  }
  return withBackoff(session, once, (error) => (live?.isClosed === true && isExpired(error)) || isRetryable(error), signal);
}

/** A job or a try must not end, or begin to wait, before a call that it has not awaited. */
export function asCall<R>(session: Session | undefined, send: () => Promise<R>): Promise<R> {
  const attempt = session?.isClosed ? undefined : session?.attempt;
  return attempt && !attempt.caller?.transaction.isClosed ? attempt.trackCall(send) : send();
}

export function call<Reply>(session: Session | undefined, kind: string, key: string, message: Message<unknown, Reply>, options?: CallOptions): Promise<Reply> {
  return asCall(session, async () => decodeReply(message, await postOnce(session, `/call?${address(kind, key)}`, encodeMessage(message), options)));
}

/** Posts a call or a run with the idempotency key that makes it take effect once. Returns the body of the response. */
export async function postOnce(session: Session | undefined, target: string, body: string, { idempotencyKey, traceparent }: CallOptions = {}): Promise<string> {
  const headers = { 'idempotency-key': idempotencyKey || randomUUID(), ...(traceparent ? { traceparent } : presentHeaders()) };
  const post = (url: string, added?: Record<string, string>) => request('POST', url + target, { body, headers: { ...headers, ...added } });
  const cause = idempotencyKey || session?.kind === 'request' ? undefined : currentCause();
  const derived = !idempotencyKey && session?.kind === 'request' ? await callWithDerivedKey(session, post) : undefined;
  // Only the proxy that has sent the cause knows it. After a restart it responds with 410, which is final.
  const caused = cause === undefined ? undefined : { 'funk-derive': 'true', 'funk-cause': cause };
  return (derived ?? (await retry(session, (url) => post(url, caused)))).text;
}

/**
 * Only the handler's own URL can derive the key, so a retry at another would be a second call.
 *
 * Returns `undefined` if the handler has ended normally before the call could begin.
 */
async function callWithDerivedKey<R>(session: Session, post: (url: string, headers: Record<string, string>) => Promise<R>): Promise<R | undefined> {
  const step = enclosingTry(session);
  // The next try may be running, and derives the same keys.
  if (step?.transaction.isClosed && !step.hasResult) throw tryHasEnded();
  const headers = { 'funk-derive': 'true', ...(step && { 'funk-step': step.id }) };
  const hasEnded = () => session.isClosed && !session.isCutOff;
  if (hasEnded()) return undefined;
  let attempts = 0;
  try {
    return await withBackoff(session, () => {
      attempts++;
      return post(session.url, headers);
    }, isTransient);
  } catch (error) {
    if (attempts === 1 && isExpired(error) && hasEnded()) return undefined;
    throw error;
  }
}

/** The proxy has already waited for an index that is incomplete, so its errors are final. */
export async function find(session: Session | undefined, parameters: string): Promise<string> {
  return (await retry(session, (url) => request('GET', `${url}/find?${parameters}`), undefined, isDisconnected)).text;
}

export type Outcome = Body & { state: 'running' | 'ended' | 'failed'; reason?: string };

export async function askOutcome(session: Session | undefined, kind: string, key: string, job: string, seconds: number): Promise<Outcome> {
  const target = `/result?${address(kind, key)}&${query({ job: checkName(job), timeout: Math.min(seconds, MAX_WAIT_SECONDS).toFixed(3) })}`;
  return json.decode((await retry(session, (url) => request('GET', url + target), undefined, isDisconnected)).text);
}

export function resultOf(outcome: Outcome): Stored | undefined {
  if (outcome.state === 'failed') throw new JobFailed(outcome.reason);
  return (outcome.text ?? outcome.base64) === undefined ? undefined : bodyOf(outcome);
}

export function checkUnlocked(session: Session | undefined, kind: string, key: string): void {
  if (session?.isInTransaction && session.entity?.kind === kind && session.entity.key === key) {
    throw new TypeError('the job cannot run while this transaction is open; await commit() first');
  }
}

export async function awaitResult(session: Session | undefined, kind: string, key: string, job: string, seconds: number): Promise<Stored | undefined> {
  checkUnlocked(session, kind, key);
  const deadline = performance.now() + seconds * 1000;
  do {
    const outcome = await askOutcome(session, kind, key, job, (deadline - performance.now()) / 1000);
    if (outcome.state !== 'running') return resultOf(outcome);
  } while (performance.now() < deadline);
  throw new DOMException(`the job ${job} is still running`, 'TimeoutError');
}

/** Rejects with a `FunkError` of status 422 and the reason, unless a timer can repeat by this expression. It leaves the transaction alone. */
export async function checkCron(expression: string, zone = 'UTC'): Promise<void> {
  // Users' input may have any type, and be malformed or too long for a URL.
  const clean = (text: unknown) => Buffer.from(String(text).slice(0, 1000)).toString();
  const target = `/schedule?${query({ cron: clean(expression), zone: clean(zone) })}`;
  await retry(running.getStore(), (url) => request('GET', url + target));
}

/** Retries until the proxy serves, which it does only after its program has started. */
export async function setSchedule(timer: string, parameters: string): Promise<void> {
  for (let failures = 1; ; failures++) {
    try {
      return void (await request('PUT', `${await secretUrl()}/schedule?${parameters}`));
    } catch (error) {
      const isFinal = !process.env['FUNK_STATE_URL_FILE'] || (error instanceof FunkError && [400, 413].includes(error.status));
      if (isFinal || failures % FAILURES_PER_WARNING === 0) console.error(`the timer ${timer} is not scheduled: ${String(error)}`);
      if (isFinal) return;
    }
    await sleep(MAX_BACKOFF_MS, undefined, { ref: false });
  }
}
