// Which jobs fail, wait or are kept? A list with filters, grouped by job and error.

import { stateCommand } from '../commands.js';
import { h } from '../dom.js';
import { count, keyText, number } from '../format.js';
import { STATES, groupSummary, groupsOf, matches, timing } from '../job-groups.js';
import { bulkButtons, jobButtons } from '../job-repairs.js';
import { href, submitsTo } from '../routes.js';
import { read } from '../sources.js';
import { commandLine, entityLink, field, input, loaded, note, readMore, table, total } from '../widgets.js';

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
export function readJobs(list, job) {
  const isSortedByName = list !== 'active' && list !== 'waiting';
  return read('api/jobs', { list, job: isSortedByName ? job : undefined }, { isCostly: true, wanted: list === 'waiting' ? 500 : 2000 });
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
  const page = parameters.group === id ? Number(parameters.page) || 0 : undefined;
  const [first, length] = page === undefined ? [0, ROWS_PER_GROUP] : [page * ROWS_PER_PAGE, ROWS_PER_PAGE];
  const link = (to, text) => h('a', { href: href('jobs', { ...parameters, group: id, page: to }) }, text);
  const further = first + length < jobs.length && (page === undefined ? link(0, `Show the other ${number(jobs.length - length)}`) : link(page + 1, 'Next page'));
  return [jobTable(sorted.slice(first, first + length)), h('p.pages', page > 0 && link(page - 1, 'Previous page'), further)];
}

function groupCard(group, { groups, given, parameters, partialStates }) {
  const { id, jobs } = group;
  // The group has only the jobs that match the reader's filter, and so must its repair.
  const filter = { ...group.filter, limit: given.limit ?? group.filter.limit };
  if (given.error && !filter.error?.includes(given.error)) filter.error = given.error;
  // Only the filter reaches the jobs that were not read. But it cannot tell all groups apart, such as jobs that fail alike in different steps.
  const isPartial = partialStates.includes(filter.state);
  const usesFilter = isPartial && !groups.some((other) => other !== group && other.jobs.some((job) => matches(job, filter)));
  const head = h('div.head', groupSummary(group, isPartial), jobs.length > 1 && bulkButtons(filter, 'all', usesFilter ? undefined : jobs));
  return h('article.card', { 'data-key': id }, head, rowsOf(group, parameters));
}

export function jobs(parameters) {
  const state = Object.hasOwn(STATES, parameters.state) ? parameters.state : undefined;
  const filter = { state, kind: parameters.kind, job: parameters.job, error: parameters.error, limit: parameters.limit };
  const lists = Object.entries(LISTS).filter(([, [states]]) => !state || states.includes(state));
  const sources = lists.map(([list, [states, noun]]) => ({ source: readJobs(list, filter.job), states, noun }));
  const current = sources.filter(({ source }) => source.data && !source.isOld);
  const groups = groupsOf(current.flatMap(({ source }) => source.data.items).filter((job) => matches(job, filter)));
  const partial = current.filter(({ source }) => source.data.next);
  const partialStates = partial.flatMap(({ states }) => (states[0] === 'waiting' ? ['waiting'] : states));
  const unknown = sources.find(({ source }) => !source.data || source.isOld)?.source;
  const rest = ({ source, noun }) => readMore(source, `This page has read ${number(source.data.items.length)} of ${total(source.data)} ${noun}.`);
  const content = [
    filters(filter),
    h('div.head', state && note(STATES[state][2]), state && groups.length > 1 && bulkButtons(filter, 'all that match')),
    h('div', { id: 'groups' }, groups.slice(0, SHOWN_GROUPS).map((group) => groupCard(group, { groups, given: filter, parameters, partialStates }))),
    h('div', groups.length > SHOWN_GROUPS && note(`${count(groups.length - SHOWN_GROUPS, 'smaller group is', 'smaller groups are')} not shown. Narrow the filter.`)),
    h('div', unknown ? loaded(unknown, () => []) : !groups.length && h('p.empty', partial.length ? 'None of the jobs that were read matches.' : 'No job matches.')),
    h('div', partial.map(rest)),
    commandLine(stateCommand('jobs', [], filter)),
  ];
  return { title: 'Jobs', content };
}
