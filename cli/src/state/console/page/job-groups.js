// Describes the lines of `funk state jobs --json`, and gathers them in the groups that the program has given them.

import { entityId } from './api.js';
import { h } from './dom.js';
import { count, isNever } from './format.js';
import { badge, errorText, name, when } from './widgets.js';

/** Each state with its tone, its label and its meaning, the most urgent first. */
export const STATES = {
  failed: ['bad', 'Failed and kept', 'It has failed for good. Its finished steps are kept, so it can be resumed.'],
  failing: ['warn', 'Failing', 'It has failed, and is retried by itself.'],
  compensating: ['warn', 'Compensating', "It has failed for good, and the program's handler of that failure has not ended."],
  unread: ['warn', 'Unread signals', 'It has ended without reading signals or events that it had accepted.'],
  waiting: ['calm', 'Waiting', 'It waits for a signal, an event, a time, a limit or a child.'],
  running: ['good', 'Running', 'It runs, or is about to.'],
};

/** The place is shown beside the error, so these beginnings add nothing. */
const PREAMBLE = /^(POST \/\S* failed with 500 Internal Server Error: |the last attempt of the step ".*?" has failed: )+/s;

/** Each job that fails for good is compensating for a moment, even if its kind has no handler for that. */
export const hasJustFailed = ({ state, step, signal, sleep, failures }) => state === 'compensating' && !(step ?? signal ?? sleep) && !failures;

export const stateBadge = (job) => (hasJustFailed(job) ? badge('warn', 'Failed for good') : badge(...STATES[job.state]));

export const withoutPlace = (error) => error.replace(PREAMBLE, '');

export const errorOf = (job) => withoutPlace(job.last_error ?? job.failure ?? '');

const queuedStep = (job) => job.limits?.find((step) => !step.is_admitted);

/** Where the jobs of a group are. */
export function place({ step, signal, sleep, limit }) {
  const places = [['in the step', step], ['for the limit', limit?.length ? limit.join(', ') : null], ['for', signal], ['in the sleep', sleep]];
  return places.filter(([, where]) => where !== null && where !== undefined).map(([words, where]) => [` ${words} `, name(where)]);
}

/** The time that matters for a job. */
export function timing(job) {
  if (job.state === 'failed') return ['failed ', when(job.failed_ms)];
  if (job.state === 'unread') return ['ended ', when(job.since_ms)];
  const failures = job.failures > 0 && `${count(job.failures, 'failure')}; `;
  const queued = queuedStep(job);
  if (queued) return [failures, 'queued ', queued.key && ['under the key ', name(queued.key), ' '], when(queued.since_ms)];
  if (job.running) return [failures, 'runs now'];
  if (job.open_children > 0 && job.failures === 0 && !job.signal && !job.sleep) return `waits for ${job.open_children === 1 ? 'a child' : `${job.open_children} children`}`;
  if (job.signal && isNever(job.due_ms)) return [failures, 'no deadline'];
  if (job.failures === 0 && (job.signal || job.sleep)) return [job.signal ? 'times out ' : 'wakes ', when(job.due_ms)];
  return [failures, job.due_ms > Date.now() ? ['next try ', when(job.due_ms)] : 'is due'];
}

/** The jobs of these sources. They are read at different times, so a job that has moved from one list to another counts only where it was seen last. */
export function jobsOf(sources) {
  const byAge = sources.filter((source) => source?.data && !source.isOld).sort((a, b) => (a.readAt ?? Infinity) - (b.readAt ?? Infinity));
  // A job that has left signals may run again under the same name.
  const id = (job) => JSON.stringify([entityId(job), job.job, job.state === 'unread']);
  return [...new Map(byAge.flatMap((source) => source.data.items).map((job) => [id(job), job])).values()];
}

/** Each group has its `jobs`, their `error`, and the `flags` of `funk state` that select it. The most urgent come first. */
export function groupsOf(jobs) {
  const groups = [...Map.groupBy(jobs, (job) => JSON.stringify(job.group))].map(([id, members]) => {
    const [first] = members;
    const isUniform = members.every((member) => errorOf(member) === errorOf(first));
    return { id, jobs: members, flags: first.group, error: isUniform ? errorOf(first) : undefined };
  });
  const urgency = (group) => Object.keys(STATES).indexOf(group.flags.state);
  return groups.sort((a, b) => urgency(a) - urgency(b) || b.jobs.length - a.jobs.length || a.id.localeCompare(b.id));
}

/** A group's number, job, place and error. */
export function groupSummary({ flags, jobs, size = jobs.length, error = flags['error-pattern'] }, isPartial = false) {
  const amount = h('strong', isPartial && 'At least ', count(size, 'job'));
  return h('div.summary', h('p', amount, ' ', name(flags.job), ' of ', name(flags.kind), ' ', stateBadge(jobs?.[0] ?? flags), place(flags)), error && errorText(error));
}
