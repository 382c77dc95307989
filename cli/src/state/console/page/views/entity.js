// What does this entity hold? Its jobs, value, maps, logs, timers and messages.

import { entityOf } from '../api.js';
import { entityCommand } from '../commands.js';
import { changeButton } from '../dialog.js';
import { h } from '../dom.js';
import { count, exactDuration, itemText, keyText, oneLine, shorten, termText } from '../format.js';
import { place, stateBadge } from '../job-groups.js';
import { pager } from '../pages.js';
import { href } from '../routes.js';
import { read } from '../sources.js';
import { badge, commandLine, errorText, loaded, name, nothing, section, table, value, when } from '../widgets.js';
import { finished } from './finished.js';
import { history, readHistory } from './history.js';
import { inboxButtons, inboxFailure, message } from './messages.js';
import { timeline } from './timeline.js';

/** Each costs requests, so further ones are only links. */
const OPEN_JOBS = 3;
const OPEN_COLLECTIONS = 4;

function jobs({ jobs: all, outcomes }, parameters, changes) {
  // Jobs of this name may also have left signals, which the timeline shows.
  const distinct = all.filter((job, at) => all.findIndex((other) => other.job === job.job) === at);
  const sorted = distinct.toSorted((a, b) => Number(b.job === parameters.job) - Number(a.job === parameters.job));
  const link = (job) => h('li', h('a', { href: href('entity', { ...parameters, job: job.job }) }, oneLine(job.job)), ' ', stateBadge(job), place(job));
  const outcome = ({ job, has_failed: hasFailed, value: result }) => [name(job), hasFailed ? badge('bad', 'Failed') : badge('good', 'Finished'), value(result)];
  return all.length + outcomes.length > 0 && section(
    'jobs',
    'Jobs',
    sorted.slice(0, OPEN_JOBS).map((job) => timeline(job, changes)),
    h('ul.plain', sorted.slice(OPEN_JOBS).map(link)),
    outcomes.length > 0 && table(['Ended job', 'Outcome', 'Result'], outcomes.map(outcome)),
  );
}

/** One page of a list. The parameter `id` of the URL has the cursors that have led to it. */
function paged(id, path, query, parameters, draw) {
  const cursors = parameters[id] ? parameters[id].split(',') : [];
  const url = (list) => href('entity', { ...parameters, [id]: list.join(',') });
  const source = read(`api/entity/${path}`, { ...entityOf(parameters), ...query, after: cursors.at(-1) });
  // The links of a page that is still being read lead to itself.
  const next = source.data ? source.data.next && url([...cursors, source.data.next]) : url(cursors);
  const links = pager(id, { previous: cursors.length > 0 && url(cursors.slice(0, -1)), next });
  return { source, content: loaded(source, (page) => [draw(page.items), links]) };
}

function collection({ name: label, is_log: isLog, len }, at, parameters) {
  const sort = isLog ? 'log' : 'map';
  const id = `${sort}.${label}`;
  const title = [h('span', isLog ? 'Log ' : 'Map ', name(label)), isLog ? `${count(len, 'entry', 'entries')}, newest first` : count(len, 'row')];
  if (at >= OPEN_COLLECTIONS && !(id in parameters)) return section(id, title, h('a', { href: href('entity', { ...parameters, [id]: '' }) }, 'Show its rows'));
  const row = (item) => [h('code', isLog ? item.index : itemText(item.key)), value(item.value, true)];
  return section(id, title, paged(id, sort, { name: label }, parameters, (items) => table([isLog ? 'Index' : 'Key', 'Value'], items.map(row))).content);
}

function timers({ timers: all }) {
  const rule = (repeat) => (repeat.cron ? `${repeat.cron} in ${repeat.zone}` : `every ${exactDuration(repeat.every)}`);
  const failure = (timer) => timer.failures > 0 && [h('p', badge('warn', `Has failed ${count(timer.failures, 'time')}`)), errorText(timer.last_error ?? 'The error is unknown until its next attempt.')];
  const row = (timer) => [name(timer.name), h('div', when(timer.due_ms), failure(timer)), timer.repeat ? rule(timer.repeat) : 'no'];
  return all.length > 0 && section('timers', 'Timers', table(['Timer', 'Due', 'Repeats'], all.map(row)));
}

function indexes({ kind, indexes: all }) {
  const term = (index, one) => h('div', one.text === null ? termText(one) : h('a.key', { href: href('entities', { kind, index, term: one.text }) }, termText(one)));
  const row = ({ index, terms, failure }) => [name(index), failure === null ? h('div', terms.map((one) => term(index, one))) : errorText(`The index leaves this entity out: ${failure}`)];
  return all.length > 0 && section('indexes', 'Indexes', table(['Index', 'Terms'], all.map(row)));
}

function waitingMessages({ inbox }, parameters) {
  const row = (item) => [item.delayed_until_ms ? when(item.delayed_until_ms) : 'now', message(item)];
  const { source, content } = paged('messages', 'messages', {}, parameters, (items) => table(['Due', 'Message'], items.map(row)));
  const blocked = inbox?.failures > 0 && h('div.card', h('div.head', inboxFailure(inbox), inboxButtons(inbox)));
  const isShown = inbox || source.error || parameters.messages || (source.data ?? source.placeholder)?.items.length > 0;
  const shown = isShown && section('messages', 'Waiting messages', h('div', blocked), content, commandLine(entityCommand('messages', parameters)));
  return shown || (!source.data && h('span.loading'));
}

function rejectedMessages(summary, parameters) {
  const request = (action, id) => () => ['api/repair', { ...entityOf(summary), action, id }];
  const withReason = (item) => h('div', message(item), errorText(item.reason));
  const buttons = ({ id, ...item }) => h(
    'div.buttons',
    changeButton('Resend', {
      title: `Resend the rejected message ${id}?`,
      subject: () => withReason(item),
      effect: "It moves to the end of this entity's inbox, and the handler gets it again.",
      command: () => entityCommand('resend', summary, {}, id),
      request: request('resend-rejected', id),
    }),
    changeButton('Discard', {
      title: `Discard the rejected message ${id}?`,
      subject: () => withReason(item),
      effect: 'It is deleted for good.',
      isDestructive: true,
      command: () => entityCommand('discard', summary, { rejected: id }),
      request: request('discard-rejected', id),
    }),
  );
  const row = (item) => ({ key: item.id, cells: [when(item.rejected_ms), withReason(item), buttons(item)] });
  const { content } = paged('rejected', 'rejected', {}, parameters, (items) => table(['Rejected', 'Message and reason', ''], items.map(row)));
  return section('rejected', 'Rejected messages', content, commandLine(entityCommand('messages', summary, { rejected: true })));
}

function holdings(summary, parameters, changes) {
  const sections = [
    jobs(summary, parameters, changes),
    summary.value && section('value', 'Value', h('div.card', value(summary.value))),
    summary.expires_ms && section('expiry', 'Expiry', h('p', 'This entity is deleted ', when(summary.expires_ms), '.')),
    timers(summary),
    waitingMessages(summary, parameters),
    summary.has_rejected && rejectedMessages(summary, parameters),
    summary.collections.length > 0 && summary.collections.map((one, at) => collection(one, at, parameters)),
    indexes(summary),
  ];
  // Each keeps its place, so that a section that appears does not redraw those after it.
  const content = sections.some(Boolean) ? sections.map((one) => h('div', one)) : nothing('This key holds nothing.', summary.kind);
  return [content, commandLine(entityCommand('get', summary, { rows: true }))];
}

export function entity(parameters) {
  const subject = entityOf(parameters);
  const [kind, key] = [oneLine(subject.kind ?? ''), keyText(subject)];
  const changes = readHistory(subject);
  const heading = [h('a', { href: href('entities', { kind: subject.kind }) }, kind), ' ', h('span.key', key)];
  const content = [loaded(read('api/entity', subject), (summary) => holdings(summary, parameters, changes.data)), finished(parameters), history(subject, changes)];
  return { title: `${kind} ${shorten(key, 80)}`, heading, content };
}
