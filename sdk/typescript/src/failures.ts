// The errors of jobs.

/** Throw it, or an error with it as a `cause`, to make a job fail for good. The kind's `onJobFailed` gets the reason. */
export class GiveUp extends Error {
  /** The name of the error's class. */
  override readonly name = 'GiveUp';
}

/** A result cannot be stored. The program has not chosen to give up, so the job is kept. */
export class Unstorable extends GiveUp {}

/** The awaited job has failed for good, or was aborted. A run also throws it if it was cancelled, or does not exist. The message is the reason. */
export class JobFailed extends Error {
  /** The name of the error's class. */
  override readonly name = 'JobFailed';
}

/** A try of a step has run for longer than its `timeout`. It is an error of the action like any other. */
export class StepTimeout extends Error {
  /** The name of the error's class. */
  override readonly name = 'StepTimeout';
}

/** What a try of a step has read was changed before its result, so its changes are discarded. `updateOnce` has no such conflicts with other steps. */
export class StepConflict extends Error {
  /** The name of the error's class. */
  override readonly name = 'StepConflict';
}

/** The error, and all that it wraps. */
export function causes(error: unknown): Set<unknown> {
  const all = new Set([error]);
  for (const next of all) {
    if (next instanceof Error && 'cause' in next) all.add(next.cause);
    if (next instanceof AggregateError && Array.isArray(next.errors)) next.errors.forEach((inner) => all.add(inner));
  }
  return all;
}

/** The text of an error for operators. That of a group has the texts of its members. */
export function describe(error: unknown, groups = new Set<unknown>()): string {
  if (!(error instanceof Error)) return String(error);
  const members: unknown[] = error instanceof AggregateError && Array.isArray(error.errors) && !groups.has(error) ? error.errors : [];
  // A group may contain itself.
  groups.add(error);
  const texts = new Set(members.map((member) => describe(member, groups)));
  return [error.message, [...texts].join('; ')].filter(Boolean).join(': ') || error.name;
}

export function reasonToGiveUp(error: unknown): string | undefined {
  for (const cause of causes(error)) if (cause instanceof GiveUp) return cause.message.trim() || 'the job has given up';
  return undefined;
}

const excused = new WeakSet<object>();

/** Marks an error with which a job uses up no attempt, because another version of the program may be able to run it. */
export function excuse<E>(error: E): E {
  if (error instanceof Object) excused.add(error);
  return error;
}

export const isExcused = (error: unknown): boolean => [...causes(error)].some((cause) => excused.has(cause as object));

/** Decodes what is stored. Another version of the program may have written it. */
export function reading<R>(decode: () => R): R {
  try {
    return decode();
  } catch (error) {
    throw excuse(error);
  }
}
