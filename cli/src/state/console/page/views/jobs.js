// Which jobs fail, wait or are kept? A list with filters, grouped by job and error.

import { stateCommand } from '../commands.js';
import { h } from '../dom.js';
import { count, keyText, number } from '../format.js';
import { STATES, groupSummary, groupsOf, hasJustFailed, jobsOf, timing } from '../job-groups.js';
import { bulkButtons, jobButtons } from '../job-repairs.js';
import { pager } from '../pages.js';
import { href, submitsTo } from '../routes.js';
import { read } from '../sources.js';
import { commandLine, entityLink, field, input, loaded, note, nothing, readMore, table, total } from '../widgets.js';

const SHOWN_GROUPS = 30;
const ROWS_PER_GROUP = 5;
const ROWS_PER_PAGE = 100;

/** The lists in which the cluster stores jobs, each with its states and what it has. */
const LISTS = {
  kept: [['failed'], 'kept jobs'],
  active: [['failing', 'compensating', 'running'], 'running or failing jobs'],
  reported: [['unread'], 'jobs with unread signals'],
  unread: [['unread'], 'jobs with unread signals'],
  // A step can fail beside a wait, and so can the handler of a failure.
  waiting: [['waiting', 'failing', 'compensating'], 'waiting jobs'],
};

/** Reporting a waiting job loads its entity, so fewer of those are read. */
export function readJobs(list, filter = {}) {
  const options = { isCostly: true, wanted: list === 'waiting' ? 500 : 2000, isFleeting: ({ items }) => items.some(hasJustFailed) };
  return read('api/jobs', { list, filter: JSON.stringify(filter) }, options);
}

function filters(filter) {
  const chip = (state, label) => h('a', { href: href('jobs', { ...filter, state }), 'aria-current': state === filter.state && 'true' }, label);
  return [
    h('nav.chips', { 'aria-label': 'States' }, chip(undefined, 'All'), Object.entries(STATES).map(([state, [, label]]) => chip(state, label))),
    h(
      'form.filters',
      submitsTo('jobs'),
      input('state', filter.state, { type: 'hidden' }),
      field('Kind', input('kind', filter.kind)),
      field('Job', input('job', filter.job)),
      field('Step', input('step', filter.step)),
      field('Signal', input('signal', filter.signal)),
      field('Error contains', input('error', filter.error)),
      field('Limit', input('limit', filter.limit)),
      h('button', 'Filter'),
    ),
  ];
}

function jobTable(jobs) {
  const row = (job) => ({ key: keyText(job), cells: [entityLink(job, { job: job.job }), h('span', timing(job)), jobButtons(job, { isBrief: true })] });
  return table(['Key', 'When', ''], jobs.map(row));
}

function rowsOf({ id, jobs }, parameters) {
  const sorted = jobs.toSorted((a, b) => (a.failed_ms ?? 0) - (b.failed_ms ?? 0) || keyText(a).localeCompare(keyText(b), 'en', { numeric: true }));
  // The group may have shrunk since the page was turned.
  const page = parameters.group === id ? Math.min(Number(parameters.page) || 0, Math.ceil(jobs.length / ROWS_PER_PAGE) - 1) : undefined;
  const [first, length] = page === undefined ? [0, ROWS_PER_GROUP] : [page * ROWS_PER_PAGE, ROWS_PER_PAGE];
  const url = (to) => href('jobs', { ...parameters, group: id, page: to });
  const next = first + length < jobs.length && url((page ?? -1) + 1);
  const nextText = page === undefined ? `Show the other ${number(jobs.length - length)}` : undefined;
  return [jobTable(sorted.slice(first, first + length)), pager(id, { previous: page > 0 && url(page - 1), next, nextText })];
}

function groupCard(group, given, parameters, isPartial) {
  // The group has only the jobs that match the reader's filter, and so must its repair.
  const { state, kind, job, step } = group.flags;
  const filter = { state, kind, job, step, ...group.flags, limit: [...new Set([...group.flags.limit, ...given.limit])], error: given.error, exact: true };
  const head = h('div.head', groupSummary(group, isPartial), (group.jobs.length > 1 || isPartial) && bulkButtons(filter, 'all'));
  return h('article.card', { 'data-key': group.id }, head, rowsOf(group, parameters));
}

export function jobs(parameters) {
  const state = Object.hasOwn(STATES, parameters.state) ? parameters.state : undefined;
  const { kind, job, step, signal, error, limit } = parameters;
  const fields = { state, kind, job, step, signal, error, limit };
  const filter = { ...fields, limit: limit ? [limit] : [] };
  const lists = Object.entries(LISTS).filter(([, [states]]) => !state || states.includes(state));
  const sources = lists.map(([list, [states, noun]]) => ({ source: readJobs(list, filter), states, noun }));
  const groups = groupsOf(jobsOf(sources.map(({ source }) => source)));
  const partial = sources.filter(({ source }) => source.data?.next && !source.isOld);
  // Jobs that fail beside a wait are rare, so unread waiting jobs only put the groups of such jobs in doubt.
  const isPartial = ({ flags }) => partial.some(({ states }) => states.includes(flags.state) && (states[0] !== 'waiting' || flags.state === 'waiting' || flags.signal || flags.sleep));
  const unknown = sources.find(({ source }) => !source.data || source.isOld)?.source;
  const rest = ({ source, noun }) => readMore(source, `This page has read ${number(source.data.read)} of ${total(source.data)} ${noun}.`);
  const content = [
    filters(fields),
    h('div.head', state && note(STATES[state][2]), state && (groups.length > 1 || partial.length > 0) && bulkButtons(filter, 'all that match')),
    h('div', { id: 'groups' }, groups.slice(0, SHOWN_GROUPS).map((group) => groupCard(group, filter, parameters, isPartial(group)))),
    h('div', groups.length > SHOWN_GROUPS && note(`${count(groups.length - SHOWN_GROUPS, 'smaller group is', 'smaller groups are')} not shown. Narrow the filter.`)),
    h('div', unknown ? loaded(unknown, () => []) : !groups.length && nothing(partial.length ? 'None of the jobs that were read matches.' : 'No job matches.', kind)),
    h('div', partial.map(rest)),
    commandLine(stateCommand('jobs', [], filter)),
  ];
  return { title: 'Jobs', content };
}
