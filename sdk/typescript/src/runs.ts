// Runs and children: jobs that take an argument, and whose return value is their result (docs/building/runs.md).
import { askOutcome, MAX_WAIT_SECONDS, postOnce, resultOf, type CallOptions, type Outcome } from './calls.js';
import { json } from './codecs.js';
import type { Definition } from './definition.js';
import { retries, type RetryPolicy } from './entity.js';
import { GiveUp, JobFailed } from './failures.js';
import type { Key } from './keys.js';
import { address, checkName, query } from './protocol.js';
import { checked } from './readback.js';
import type { Session } from './session.js';
import { traceParameter } from './spans.js';

/** How a run is named and retried. */
export interface StartOptions extends CallOptions, RetryPolicy {}

/** How a run is named and retried, and for how long its caller waits. */
export interface RunOptions extends StartOptions {
  /** In seconds: 20 by default. The run goes on after that. */
  timeout?: number | undefined;
}

/** How a child is retried, and when it is aborted. A child that is kept keeps its parent waiting. */
export interface ChildOptions extends RetryPolicy {
  /** After so many seconds the child is aborted. The step ends once the child has compensated. */
  timeout?: number | undefined;
  /** Whether the child may outlive its parent. */
  detach?: boolean | undefined;
}

/** The parameters and the body of a request for a run or a child. */
export interface Invocation {
  parameters: string;
  argument: string;
}

const joined = (...parts: string[]) => parts.filter(Boolean).join('&');

export function invocation(definition: Definition<unknown>, key: Key, job: string, argument: unknown, policy: RetryPolicy): Invocation {
  if (checkName(job).includes(':')) throw new TypeError(`run the job by the name of its handler, without a suffix, unlike "${job}"`);
  definition.handler('job', job);
  return { parameters: joined(address(definition.name, definition.checkKey(key)), retries(policy)), argument: checked(json).encode(argument ?? null) as string };
}

export function childOf(definition: Definition<unknown>, key: Key, job: string, argument: unknown, { timeout, detach, ...policy }: ChildOptions): Invocation {
  if (timeout !== undefined && !(typeof timeout === 'number' && timeout > 0)) throw new TypeError(`the timeout of the child "${job}" must be a number of seconds above 0`);
  const own = invocation(definition, key, job, argument, policy);
  const options = query({ timeout: timeout === Infinity ? undefined : timeout?.toFixed(3), detach });
  return { ...own, parameters: joined(own.parameters, `run=${job}`, options, traceParameter()) };
}

/** A child does not run again, so its parent fails for good unless it catches the error. */
export function resultOfChild<R>(step: string, ended: string): R {
  const outcome = json.decode<Outcome>(ended);
  if (outcome.state !== 'failed') return json.decode<R>(resultOf(outcome) ?? 'null');
  const message = `the child "${step}" has failed: ${outcome.reason}`;
  throw new JobFailed(message, { cause: new GiveUp(message) });
}

/** Starts a run unless it exists. With `seconds` it waits for its end. */
export async function requestRun(session: Session | undefined, job: string, own: Invocation, options: CallOptions, seconds?: number): Promise<Outcome & { id: string }> {
  const wait = query(seconds === undefined ? { job, wait: false } : { job, timeout: Math.min(seconds, MAX_WAIT_SECONDS).toFixed(3) });
  return json.decode(await postOnce(session, `/run?${joined(own.parameters, wait)}`, own.argument, options));
}

/** `deadline` is in the time of `performance.now()`. */
export async function awaitRun<R>(session: Session | undefined, kind: string, key: string, id: string, deadline: number, known?: Outcome): Promise<R> {
  let outcome = known;
  while (outcome === undefined || outcome.state === 'running') {
    const left = deadline - performance.now();
    if (outcome && left <= 0) throw new DOMException(`the run ${id} has not ended yet; wait for it with runResult(). \`funk state jobs\` shows its errors`, 'TimeoutError');
    outcome = await askOutcome(session, kind, key, id, Math.max(left, 0) / 1000);
  }
  const stored = resultOf(outcome);
  if (stored === undefined) throw new JobFailed('there is no such run: it was never started, or was deleted, or has expired');
  return json.decode<R>(stored);
}
