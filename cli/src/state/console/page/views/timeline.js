// Why is this order stuck? One job as its steps, waits and signals.

import { entityOf } from '../api.js';
import { entityCommand } from '../commands.js';
import { h } from '../dom.js';
import { count, isNever, time } from '../format.js';
import { STATES, errorOf, hasJustFailed, place, stateBadge, withoutPlace } from '../job-groups.js';
import { jobButtons } from '../job-repairs.js';
import { href } from '../routes.js';
import { read } from '../sources.js';
import { commandLine, entityLink, errorText, loaded, name, note, value, when } from '../widgets.js';

/** Of a longer job, only the last entries are shown. */
const MAX_ENTRIES = 200;
const MARKS = { good: '✓', bad: '✕', warn: '!', now: '●', calm: '–' };

const tries = (number) => count(number, 'try', 'tries');

export function item({ tone, noun, label, status, details, timeMs, isOpen }) {
  const head = h('div.head', h('p', `${noun} `, label !== undefined && name(label), ' ', h('span.status', status)), timeMs && h('time', isOpen && tone !== 'bad' && 'since ', time(timeMs)));
  return h(`li.${tone}`, h('span.mark', { 'aria-hidden': 'true' }, MARKS[tone]), h('div', head, details));
}

/** Identical errors are shown once. */
const errorList = (errors) => [...new Set(errors.filter(Boolean))].map(errorText);

function step(label, entry, job) {
  const base = { noun: 'Step', label };
  if (entry.value) {
    const hasResult = entry.value.bytes > 0 && entry.value.text !== 'null';
    return { ...base, tone: 'good', status: 'has finished', details: [errorList(entry.errors), hasResult && value(entry.value)] };
  }
  const limited = job.limits?.find((one) => one.step === label);
  const isCurrent = job.step === label;
  const failed = Math.max(entry.failed_tries, entry.errors.length);
  const details = errorList([...entry.errors, entry.last_error ?? (isCurrent && !entry.errors.length && errorOf(job))]);
  const open = { ...base, details, isOpen: true };
  const limit = limited && [' the limit ', h('a', { href: href('load') }, limited.limit), limited.key && [' with the key ', name(limited.key)]];
  if (limited?.is_admitted === false) return { ...open, tone: 'now', status: ['waits for', limit, '; it was queued ', when(limited.since_ms)] };
  if (limited || (isCurrent && job.running)) return { ...open, tone: 'now', status: [failed ? `runs try ${failed + 1}` : 'is running', limit && [' under', limit]] };
  if (isCurrent && job.state === 'failed') return { ...open, tone: 'bad', status: `has failed for good, after ${tries(Math.max(1, failed))}` };
  if (entry.retry_ms || (isCurrent && job.failures > 0)) {
    const dueMs = entry.retry_ms ?? job.due_ms;
    const next = dueMs > Date.now() ? [`try ${failed + 1} begins `, when(dueMs)] : `try ${failed + 1} is due`;
    return { ...open, tone: 'warn', status: [failed > 0 && `has failed ${count(failed, 'time')}; `, next] };
  }
  if (failed) return { ...base, details, tone: 'bad', status: `has failed, after ${tries(failed)}` };
  return { ...open, tone: 'calm', status: 'has begun, and has no result' };
}

const source = (one) => Object.entries(one).map(([sort, label]) => [`the ${sort} `, name(label)]);

function wait(stored, { value: received, wait: deadline }, job) {
  const event = deadline?.sources.length === 1 ? deadline.sources[0].event : undefined;
  const isEvent = event !== undefined && stored.startsWith(`${event} `);
  const isRace = !isEvent && deadline?.sources.length > 0;
  const base = { noun: isEvent ? 'Event' : isRace ? 'Race' : job.sleep === stored ? 'Sleep' : 'Signal', label: isEvent ? event : stored };
  const details = received?.bytes > 0 && value(received);
  if (isRace && deadline.winner) return { ...base, tone: 'good', status: ['was won by ', source(deadline.winner)], details };
  if (received) return { ...base, tone: 'good', status: 'has arrived', details };
  // The rows do not tell a sleep that has ended from a wait that has timed out.
  const unknown = isEvent || isRace ? base : { ...base, noun: 'Wait' };
  if (deadline.timed_out) return { ...unknown, tone: 'calm', status: 'has reached its time' };
  const isCurrent = [job.sleep, job.signal].includes(stored) || (job.signal && deadline.sources.length > 0);
  if (!isCurrent) return { ...unknown, tone: 'calm', status: 'has not ended', isOpen: true };
  const until = isNever(deadline.until_ms) ? 'no deadline' : [job.sleep ? 'ends ' : 'the wait times out ', when(deadline.until_ms)];
  const awaited = isRace ? ['waits for ', deadline.sources.map((one, at) => [at > 0 && ' or ', source(one)]), '; '] : !job.sleep && 'has not arrived yet; ';
  return { ...base, tone: 'now', status: [awaited, until], isOpen: true };
}

/** The entries in the order of their last writes, as far as the feed has those. The stored rows have no order. */
function ordered({ entries }, job, writes) {
  const written = new Map(writes.map(([row, timeMs], age) => [row, { timeMs, age }]).reverse());
  // A step stores nothing before its limit admits it.
  const queued = (job.limits ?? []).map((limited) => [limited.step, { is_step: true, rows: [], errors: [], failed_tries: 0, is_compensation: job.failure !== null }]);
  const described = [...new Map([...queued, ...Object.entries(entries)])].filter(([, entry]) => entry.is_step || entry.value || entry.wait).map(([label, entry]) => {
    const [last] = entry.rows.flatMap((row) => written.get(row) ?? []).sort((a, b) => a.age - b.age);
    return { ...(entry.is_step ? step : wait)(label, entry, job), age: writes.length, ...last, stored: label, isCompensation: entry.is_compensation };
  });
  return described.sort((a, b) => Number(a.isOpen ?? false) - Number(b.isOpen ?? false) || b.age - a.age || a.stored.localeCompare(b.stored, 'en', { numeric: true }));
}

/** An error outside any step. */
function failedAttempt(job) {
  const status = [`has failed ${count(job.failures, 'time')}`, place(job), !job.running && job.due_ms > Date.now() && ['; its next attempt is ', when(job.due_ms)]];
  return { tone: 'warn', noun: job.failure ? 'The handler of the failure' : 'The job', status, details: errorText(job.last_error) };
}

function draw(timeline, job, history) {
  const all = ordered(timeline, job, history?.writes ?? []);
  const entries = all.slice(-MAX_ENTRIES);
  const [own, compensation] = [false, true].map((wanted) => entries.filter((entry) => entry.isCompensation === wanted));
  const current = new Map(Object.entries(timeline.entries)).get(job.step);
  const isExplained = job.state === 'failed' && current?.errors.length > 0;
  const failure = timeline.failure !== null && !isExplained && { tone: 'bad', noun: 'The job', status: 'has failed for good', details: errorText(withoutPlace(timeline.failure)) };
  const attempt = job.last_error && !current && failedAttempt(job);
  const unread = timeline.unread.map(([label, received]) => ({ tone: 'calm', noun: 'Signal', label, status: 'has arrived, and the job has not read it', details: value(received) }));
  const items = [...own, failure, ...compensation.map((entry) => ({ ...entry, noun: `Compensating ${entry.noun.toLowerCase()}` })), attempt, ...unread].filter(Boolean);
  const facts = [
    timeline.resumed && `It was resumed ${count(timeline.resumed, 'time')}.`,
    timeline.version && `It began under version ${timeline.version} of its code.`,
    timeline.policy?.attempts && `It may use ${count(timeline.policy.attempts, 'attempt')}.`,
    timeline.has_successor && 'A new job of this name starts after the compensation.',
    (timeline.is_truncated || all.length > entries.length) && 'It has more steps than are shown here.',
    history && entries.filter((entry) => !entry.isOpen && !entry.timeMs).length > 1 &&
      `Entries without a time are sorted by name, because ${history.is_off ? 'the feed of changes is off' : 'the recent changes lack them'}.`,
  ].filter(Boolean);
  return [items.length ? h('ol.timeline', items.map(item)) : note('It has not begun a step.'), facts.length > 0 && note(facts.join(' '))];
}

const related = (other) => [name(other.job), ' of ', name(other.kind), ' ', entityLink(other)];

/** Links to the job's parent, and to the first children that it waits for. */
function family({ parent, children = [], open_children: open }) {
  const rest = open > children.length && `, and ${open - children.length} more`;
  return [
    parent && h('p', 'It is a child of ', related(parent), '.'),
    children.length > 0 && h('p', `It waits for ${count(open, 'child', 'children')}: `, children.map((child, at) => [at > 0 && ', ', related(child)]), rest, '.'),
  ];
}

/** `history` is the entity's, once it has been read. */
export function timeline(job, history) {
  const head = h('div.head', h('div', h('h3', 'Job ', name(job.job), ' ', stateBadge(job)), !hasJustFailed(job) && note(STATES[job.state][2])), jobButtons(job));
  const steps = loaded(read('api/entity/job', { ...entityOf(job), job: job.job }), (data) => draw(data, job, history));
  return h('article.card', { 'data-key': job.job }, head, family(job), steps, commandLine(entityCommand('jobs', job, { job: job.job })));
}
