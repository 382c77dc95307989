// Is anything wrong? Each problem once, with its count, its age and a link.

import { stateCommand, statusCommand } from '../commands.js';
import { h } from '../dom.js';
import { count, duration, number, sentence, visible } from '../format.js';
import { groupSummary, groupsOf, hasJustFailed, jobsOf } from '../job-groups.js';
import { href } from '../routes.js';
import { commandLine, loaded, name, note, section, when } from '../widgets.js';
import { readJobs } from './jobs.js';
import { isPaused, readLimits } from './limits.js';
import { readInboxes } from './messages.js';
import { nodes } from './nodes.js';

const SHOWN_GROUPS = 3;

/** The title of each condition, and the view that it concerns. docs/operating/health.md lists them. */
const CONDITIONS = new Map(Object.entries({
  'node-down': ['Nodes are down'],
  'node-unreachable': ['The console cannot reach some nodes'],
  'node-not-ready': ['Nodes do not serve'],
  'program': ['The program is unhealthy'],
  'disk': ['A disk is slow or has failed'],
  'store': ['The store is unavailable'],
  'commits': ['Commits fail'],
  'suspended': ['An operator has suspended all changes'],
  'store-space': ['The store is filling up', 'load'],
  'overload': ['Requests are being shed', 'load'],
  'feed': ['The feed or a handler of changes fails', 'load'],
  'feed-lag': ['A reader of the feed is behind', 'load'],
  'archive-gap': ['The archive has a gap', 'load'],
  'indexes-failing': ['An index is incomplete', 'load'],
  'timers-failing': ['Timers fail', 'timers'],
  'timers-late': ['Timers are late', 'load'],
  'messages-failing': ['Inboxes are blocked', 'messages'],
  'messages-rejected': ['Messages were rejected', 'messages'],
  'messages-late': ['Messages are late', 'messages'],
  'jobs-failed': ['Jobs have failed for good', 'jobs', { state: 'failed' }],
  'jobs-failing': ['Jobs are failing', 'jobs', { state: 'failing' }],
  'jobs-late': ['Jobs are late', 'jobs', { state: 'running' }],
  'signals-unread': ['Jobs have left signals unread', 'jobs', { state: 'unread' }],
}));

function card(id, { isSevere, title, link, age, details }) {
  return h(`li.problem.${isSevere ? 'bad' : 'warn'}`, { 'data-key': id }, h('div.head', h('h3', link ? h('a', { href: link }, title) : title), h('small', age)), details);
}

const seenFor = (condition) => condition && `for at least ${duration(Math.max(1000, Date.now() - condition.first_seen_ms))}`;

/** The nodes put commands in backticks. */
const withCode = (text) => visible(sentence(text)).split('`').map((part, at) => (at % 2 ? name(part) : part));

function conditionCard([id, condition]) {
  const [title = `Warning: ${id}`, view, parameters] = CONDITIONS.get(id) ?? [];
  const reasons = Object.entries(condition.reasons);
  const affected = new Set(reasons.flatMap(([, names]) => names));
  const details = reasons.slice(0, SHOWN_GROUPS).map(([reason, names]) => h('p', h('strong', `${names.join(', ')}: `), withCode(reason)));
  const further = reasons.length > SHOWN_GROUPS && note(`And ${count(reasons.length - SHOWN_GROUPS, 'similar report')}.`);
  const age = `on ${count(affected.size, 'node')}, ${seenFor(condition)}`;
  return card(id, { isSevere: condition.is_severe, title, link: view && href(view, parameters), age, details: [details, further] });
}

/** The card for those of the jobs that are in a state, if there are any. `source` is their list. `predicates` are those for one job and for several. */
function jobCard(all, source, state, predicates, condition) {
  const jobs = all.filter((job) => job.state === state);
  if (!jobs.length) return undefined;
  const isPartial = Boolean(source.data.next);
  const groups = groupsOf(jobs);
  const since = Math.min(...jobs.map((job) => job.failed_ms ?? job.since_ms ?? Infinity));
  return card(state, {
    isSevere: state === 'failed',
    title: `${isPartial ? 'At least ' : ''}${count(jobs.length, 'job')} ${predicates[Number(jobs.length > 1)]}`,
    link: href('jobs', { state }),
    age: Number.isFinite(since) ? ['the first ', when(since)] : (seenFor(condition) ?? `${jobs.length > 1 ? 'up to ' : ''}${count(Math.max(...jobs.map((job) => job.failures)), 'failure')} so far`),
    details: [
      groups.slice(0, SHOWN_GROUPS).map((group) => groupSummary(group, isPartial)),
      groups.length > SHOWN_GROUPS && note(`And ${count(groups.length - SHOWN_GROUPS, 'further group')}.`),
    ],
  });
}

function inboxCard(source, condition) {
  const blocked = source?.data?.items.filter((inbox) => inbox.failures > 0) ?? [];
  if (!blocked.length) return undefined;
  const waiting = blocked.reduce((sum, inbox) => sum + inbox.waiting, 0);
  const title = `${source.data.next ? 'At least ' : ''}${count(blocked.length, 'inbox is', 'inboxes are')} blocked`;
  const details = h('p', `The first message keeps failing, and any others wait behind it. ${count(waiting, 'message waits', 'messages wait')} in all.`);
  return card('inboxes', { title, link: href('messages'), age: seenFor(condition), details });
}

function pausedCard(limit) {
  const age = limit.oldest_wait_ms !== null && `the oldest has waited for ${duration(limit.oldest_wait_ms)}`;
  const details = h('p', `An operator has set its concurrency to 0. ${count(limit.waiting, 'step is', 'steps are')} queued.`);
  return card(`limit ${limit.name}`, { title: `The limit ${limit.name} is paused`, link: href('load'), age, details });
}

function problems({ problems: conditions }, hasEntities) {
  const [kept, active, limits] = hasEntities ? [readJobs('kept'), readJobs('active'), readLimits()] : [];
  const [reported, unread] = conditions['signals-unread'] ? [readJobs('reported'), readJobs('unread')] : [];
  // Strict kinds have a list of their own. One card counts both.
  const left = reported?.data?.next ? reported : unread;
  const inboxes = conditions['messages-failing'] && readInboxes();
  const failing = conditions['jobs-failing'];
  const all = jobsOf([kept, active, reported, unread]);
  // A job that has just failed gets a card once it is kept, or the handler of its failure has begun something.
  const jobs = all.filter((job) => !hasJustFailed(job));
  // A list has the exact number and the errors, so its card takes the place of the condition's.
  const listed = [
    ['jobs-failed', kept, jobCard(jobs, kept, 'failed', ['has failed for good, and can be resumed', 'have failed for good, and can be resumed'])],
    ['jobs-failing', active, jobCard(jobs, active, 'failing', ['is failing, and is retried', 'are failing, and are retried'], failing)],
    ['jobs-failing', active, jobCard(jobs, active, 'compensating', ['has failed for good, and is compensating', 'have failed for good, and are compensating'], failing)],
    ['signals-unread', left, jobCard(jobs, left, 'unread', ['has left signals unread', 'have left signals unread'])],
    ['messages-failing', inboxes, inboxCard(inboxes, conditions['messages-failing'])],
  ].filter(([, source]) => source);
  const isCovered = (id) => listed.some(([own, source, shown]) => own === id && !source.isOld && (shown || (source.data && !source.data.next)));
  const others = Object.entries(conditions).filter(([id]) => !isCovered(id));
  const cards = [
    ...others.filter(([, condition]) => condition.is_severe).map(conditionCard),
    ...listed.filter(([, source, shown]) => shown && !source.isOld).map(([, , shown]) => shown),
    ...(limits?.data && !limits.isOld ? limits.data.filter(isPaused).map(pausedCard) : []),
    ...others.filter(([, condition]) => !condition.is_severe).map(conditionCard),
  ];
  const sources = [kept, active].filter(Boolean);
  const unknown = sources.find((source) => source.isOld) ?? sources.find((source) => !source.data || source.data.isPartial);
  const isPartial = active?.data?.next && !unknown;
  const justFailed = all.length - jobs.length;
  return section(
    'problems',
    ['Problems', cards.length > 0 && number(cards.length)],
    h('ul.problems', cards),
    h('div', unknown ? loaded(unknown, () => !unknown.isOld && h('p.note.loading', 'Reading the jobs…')) : !cards.length && !justFailed && h('p.all-well', 'Nothing is wrong.')),
    h('div', justFailed > 0 && note(h('a', { href: href('jobs') }, `${count(justFailed, 'job has', 'jobs have')} just failed for good.`))),
    h('div', isPartial && note(`Only the first ${number(active.data.read)} running jobs were checked. The nodes report any job that fails three times.`)),
    commandLine(statusCommand()),
    hasEntities && commandLine(stateCommand('jobs', [], { failed: true })),
  );
}

export function overview(_, cluster) {
  const hasEntities = cluster.nodes.some((node) => node.entities);
  return { title: 'Overview', content: [problems(cluster, hasEntities), nodes(cluster)] };
}
