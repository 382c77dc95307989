// Describes the lines of `funk state jobs --json`, and groups those that have the same cause.

import { h } from './dom.js';
import { count, isNever } from './format.js';
import { badge, errorText, name, when } from './widgets.js';

/** Each state with its tone, its label and its meaning, the most urgent first. */
export const STATES = {
  failed: ['bad', 'Failed and kept', 'It has failed for good. Its finished steps are kept, so it can be resumed.'],
  failing: ['warn', 'Failing', 'It has failed, and is retried by itself.'],
  compensating: ['warn', 'Compensating', "It has failed for good, and the program's handler of that failure has not ended."],
  unread: ['warn', 'Unread signals', 'It has ended without reading signals or events that it had accepted.'],
  waiting: ['calm', 'Waiting', 'It waits for a signal, an event, a time or a limit.'],
  running: ['good', 'Running', 'It runs, or is about to.'],
};

/** The place is shown beside the error, so these beginnings add nothing. What follows them can serve as a filter. */
const PREAMBLE = /^(POST \/\S* failed with 500 Internal Server Error: |the last attempt of the step ".*?" has failed: )+/s;
/** Stands for what differs between the errors of a group. */
const GAP = '…';

export const stateBadge = (state) => badge(...STATES[state]);

export const withoutPlace = (error) => error.replace(PREAMBLE, '');

export const errorOf = (job) => withoutPlace(job.last_error ?? job.failure ?? '');

const queuedStep = (job) => job.limits?.find((step) => !step.is_admitted);

/** Where a job is, as words and a name. */
function placeOf(job) {
  const { state, step, signal, sleep } = job;
  if (step && state !== 'waiting') return ['in the step', step];
  if (queuedStep(job)) return ['for the limit', queuedStep(job).limit];
  if (signal) return ['for', signal];
  return sleep ? ['in the sleep', sleep] : [];
}

export function place(job) {
  const [words, where] = placeOf(job);
  return words && [` ${words} `, name(where)];
}

/** The time that matters for a job. */
export function timing(job) {
  if (job.state === 'failed') return ['failed ', when(job.failed_ms)];
  if (job.state === 'unread') return ['ended ', when(job.since_ms)];
  const failures = job.failures > 0 && `${count(job.failures, 'failure')}; `;
  const queued = queuedStep(job);
  if (queued) return [failures, 'queued ', queued.key && ['under the key ', name(queued.key), ' '], when(queued.since_ms)];
  if (job.running) return [failures, 'runs now'];
  if (job.signal && isNever(job.due_ms)) return [failures, 'no deadline'];
  if (job.failures === 0 && (job.signal || job.sleep)) return [job.signal ? 'times out ' : 'wakes ', when(job.due_ms)];
  return [failures, job.due_ms > Date.now() ? ['next try ', when(job.due_ms)] : 'is due'];
}

/** The error without the job's key and without ids. Short numbers stay, because they are often statuses. */
function patternOf(job) {
  const isId = (word) => word === job.key || (word.length >= 5 && /\d/.test(word));
  return errorOf(job).replace(/[\w-]+/g, (word) => (isId(word) ? GAP : word));
}

export function matches(job, { state, kind, job: jobName, error, limit }) {
  const hasError = !error || [job.last_error, job.failure].some((text) => text?.includes(error));
  const hasLimit = !limit || job.limits?.some((step) => step.limit === limit);
  return hasError && hasLimit && (!state || state === job.state) && (!kind || kind === job.kind) && (!jobName || jobName === job.job);
}

/** Each group has its `jobs`, their `error`, and the narrowest `filter` that matches them all. The most urgent come first. */
export function groupsOf(jobs) {
  const grouped = Map.groupBy(jobs, (job) => JSON.stringify([job.state, job.kind, job.job, placeOf(job), patternOf(job)]));
  const groups = [...grouped].map(([id, members]) => {
    const [{ state, kind, job }] = members;
    const isUniform = members.every((member) => errorOf(member) === errorOf(members[0]));
    const error = isUniform ? errorOf(members[0]) : patternOf(members[0]);
    const common = isUniform ? error : error.split(GAP).reduce((longest, part) => (part.length > longest.length ? part : longest));
    const limit = state === 'waiting' ? queuedStep(members[0])?.limit : undefined;
    const filter = { state, kind, job, limit, error: common.split('\n')[0].trim() || undefined };
    return { id, jobs: members, error, filter };
  });
  const urgency = (group) => Object.keys(STATES).indexOf(group.filter.state);
  return groups.sort((a, b) => urgency(a) - urgency(b) || b.jobs.length - a.jobs.length || a.id.localeCompare(b.id));
}

/** A group's number, job, place and error. */
export function groupSummary({ jobs, error, filter }, isPartial = false) {
  const amount = h('strong', isPartial && 'At least ', count(jobs.length, 'job'));
  return h('div.summary', h('p', amount, ' ', name(filter.job), ' of ', name(filter.kind), ' ', stateBadge(filter.state), place(jobs[0])), error && errorText(error));
}
