// The console of `funk dev`. Stored data becomes text nodes, never markup.

import { differences } from './history.js';

const HISTORY_ENTRIES = 100;
const STATUS_INTERVAL = 500;
const ENTITY_INTERVAL = 2000;
const KEYS_INTERVAL = 5000;
const TIMELINE_ENTRIES = 30;
/** Begins the name of the map with a job's steps. */
const STEPS = 'funk.job ';
const JOBS = 'funk jobs';
const REJECTED = 'funk rejected';
const TRACES = 'funk.traces';
/** The lines that the proxy and the SDKs put before a value: a trace context, and a version. */
const INTERNAL_LINES = /^(?:funk:trace .*\n)?(?:funk:v([1-9]\d*)\n)?/;
/** The bookkeeping in the maps of jobs. */
const INTERNAL_ROWS = /^(seed$|ended$|mailbox\/)/;
/** The latest time that a `Date` can hold. A wait without a timeout ends after it. */
const MAX_TIME = 8.64e15;

const byId = (id) => document.getElementById(id);
const time = (ms) => new Date(ms).toLocaleString();
const note = (text) => make('small', {}, text);
const problem = (text) => make('p', { className: 'error' }, text);
const label = (kind, key) => (kind === 'proxy' ? key : `${kind} ${key}`);
const button = (text, onclick) => make('button', { type: 'button', onclick }, text);

/** The kind and key of the entity that is shown. */
let chosen = null;
/** Its recent changes, and the position in the feed after them. */
let past = null;
/** Listing reads every shard, so it repeats only until it has found a key. */
let isListed = false;
const drawn = new WeakMap();

function make(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

/** Redraws only after a change, so that focus and selection survive polling. */
function draw(element, data, render) {
  const json = JSON.stringify(data);
  if (drawn.get(element) === json) return;
  drawn.set(element, json);
  const offsets = [...element.children].map((child) => child.scrollTop);
  element.replaceChildren(...render(data));
  [...element.children].forEach((child, at) => child.scrollTo(0, offsets[at] ?? 0));
}

/** The response's JSON, or `{ error }`. */
async function call(path, method = 'GET') {
  try {
    const response = await fetch(path, { method });
    if (!response.ok) return { error: await response.text() };
    return response.status === 204 ? {} : await response.json();
  } catch {
    return { error: 'funk dev is not running.' };
  }
}

async function act(node, action) {
  byId('failure').textContent = '';
  const { error } = await call(`nodes/${node}/${action}`, 'POST');
  if (error) byId('failure').textContent = error;
}

function card(node) {
  const runs = node.state === 'running';
  const details = runs ? make('a', { href: node.console, target: '_blank' }, `${node.shards} shards`) : '';
  return [
    make('div', { className: 'state' }, make('span', { className: 'name' }, node.name), node.leader ? 'leader' : ''),
    make('div', { className: 'state' }, make('span', { className: 'said' }, node.state), details),
    make('div', { className: 'acts' }, ...node.actions.map((action) => button(action, () => act(node.name, action)))),
    problem(runs ? (node.problem ?? '') : ''),
    ...node.warnings.map(problem),
  ];
}

function summary({ error, nodes }) {
  if (error) return ['bad', error];
  const serving = nodes.filter((node) => node.state === 'running' && !node.problem).length;
  const warned = nodes.filter((node) => node.warnings.length).map((node) => node.name);
  if (serving === nodes.length && warned.length) return ['busy', `All nodes serve, but see the warnings of ${warned.join(', ')}.`];
  if (serving === nodes.length) return ['', 'All nodes serve.'];
  const count = `${serving} of ${nodes.length} nodes serve.`;
  return serving > nodes.length / 2 ? ['busy', count] : ['bad', `${count} The cluster needs a majority.`];
}

async function showStatus() {
  const status = await call('status');
  const [className, words] = summary(status);
  byId('summary').className = className;
  draw(byId('summary'), words, () => [words]);
  if (status.error) return;
  byId('url').href = status.url;
  draw(byId('url'), status.url, (url) => [url]);
  for (const node of status.nodes) {
    const root = byId(node.name) ?? byId('nodes').appendChild(make('article', { id: node.name }));
    root.className = `node ${{ running: '', killed: 'gone', crashed: 'gone' }[node.state] ?? 'busy'}`;
    draw(root, node, card);
  }
  byId('calm').hidden = status.timeline.length > 0;
  const line = (entry) => make('li', {}, note(`${(entry.at_ms / 1000).toFixed(1)} s`), `${entry.action} ${entry.node}`);
  draw(byId('timeline'), status.timeline.slice(-TIMELINE_ENTRIES).reverse(), (entries) => entries.map(line));
}

function stored({ text, base64, error, truncated }) {
  const whole = text ?? atob(base64 ?? '');
  const [lines, version] = INTERNAL_LINES.exec(whole);
  const value = whole.slice(lines.length);
  const notes = [version && `version ${version}`, !value && !error && 'empty', base64 && 'binary, in Base64', truncated && 'truncated', error];
  return make('span', {}, base64 ? btoa(value) : value, note(notes.filter(Boolean).join('; ')));
}

function table(title, rows, remark = '') {
  if (!rows.length) return [];
  const lines = rows.map((cells) => make('tr', {}, ...cells.map((cell) => make('td', {}, cell))));
  return [make('h3', {}, title, note(remark)), make('div', { className: 'rows' }, make('table', {}, ...lines))];
}

function mapTitle(map) {
  if (map === JOBS) return 'Unread signals and outcomes of jobs';
  if (map === REJECTED) return 'Rejected messages';
  return map.startsWith(STEPS) ? `Steps of ${map.slice(STEPS.length)}` : `Map ${map}`;
}

function collection(entity, { map, log, rows }) {
  const isInternal = (row) => map === TRACES || ((map === JOBS || map?.startsWith(STEPS)) && INTERNAL_ROWS.test(row.key));
  const cells = rows.filter((row) => !isInternal(row)).map((row) => [row.index ?? row.key ?? `0x${row.key_hex}`, stored(row)]);
  const count = (end, total) => (total > rows.length ? `the ${end} ${rows.length} of ${total}` : cells.length);
  if (map !== undefined) return table(mapTitle(map), cells, count('first', entity.maps?.[map]));
  const range = entity.logs?.[log];
  return table(`Log ${log}`, cells.reverse(), count('newest', range && range.end - range.start));
}

function repetition(repeat) {
  if (!repeat) return 'once';
  return repeat.cron ? `${repeat.cron} in ${repeat.zone}` : `every ${repeat.every / 1000} s`;
}

function timer(entity, name, due) {
  const failing = entity.failing_timers.find((found) => found.timer === name);
  const error = failing ? problem(`has failed ${failing.failures} times: ${failing.last_error ?? 'unknown until its next attempt'}`) : '';
  return [name, make('div', {}, time(due), error), repetition(entity.repeats?.[name])];
}

/** A term does not record its type, so an item that could encode a number is shown both ways. */
function termItem(item) {
  if (!/^[0-9a-f]{16}$/.test(item)) return item;
  const bits = BigInt(`0x${item}`);
  const [number] = new Float64Array(BigUint64Array.of(bits >> 63n ? bits ^ (1n << 63n) : ~bits).buffer);
  return `${number} (${item})`;
}

function index([name, terms, failure]) {
  if (failure !== null) return [[name, problem(`leaves this key out: ${failure}`)]];
  // Each item of a tuple ends with a zero byte.
  const text = (term) => (term.endsWith('\0') ? `[${term.split('\0').slice(0, -1).map(termItem).join(', ')}]` : termItem(term));
  return terms.map((term) => [name, typeof term === 'string' ? text(term) : stored(term)]);
}

async function repair(entity, name, action) {
  const { error } = await call(`job/${action}?${new URLSearchParams({ kind: entity.kind, key: entity.key, job: name })}`, 'POST');
  byId('failure').textContent = error ?? '';
  await showEntity();
}

function whereabouts({ running, attempt, step, signal, sleep, due_ms: due }) {
  const until = due < MAX_TIME ? ` until ${time(due)}` : '';
  if (signal !== null) return `waits for the signal ${signal}${until}`;
  if (sleep !== null) return `sleeps in ${sleep}${until}`;
  const place = step === null ? '' : ` in the step ${step}`;
  return running ? `runs attempt ${attempt}${place}` : `waits${until} for attempt ${attempt}${place}`;
}

function job(entity, status, place) {
  const notes = [status.failure !== null && `has failed for good: ${status.failure}`, status.last_error];
  const actions = ['retry', 'cancel'].map((action) => button(action, () => repair(entity, status.job, action)));
  return [status.job, make('span', {}, place, note(notes.filter(Boolean).join('; '))), make('div', { className: 'acts' }, ...actions)];
}

function sections(entity) {
  if (entity.error) return [problem(entity.error)];
  const messages = entity.messages.map((message) => [message.due ? time(message.due) : 'due', stored(message)]);
  const all = [
    ...table('Value', 'text' in entity || 'base64' in entity ? [[stored(entity)]] : []),
    ...table('Timers', Object.entries(entity.timers ?? {}).map(([name, due]) => timer(entity, name, due))),
    ...table('Terms', entity.terms.flatMap(index)),
    ...table('Expiry', entity.expires ? [[time(entity.expires)]] : []),
    ...table('Jobs', [
      ...entity.job_statuses.map((status) => job(entity, status, whereabouts(status))),
      ...entity.kept_jobs.map((kept) => job(entity, kept, 'is kept, and a retry resumes it')),
    ]),
    ...table('Pending messages', messages, `${messages.length < entity.max_rows ? '' : 'the first '}${messages.length}`),
    ...(entity.message_error ? [problem(`The first message fails: ${entity.message_error}`)] : []),
    ...entity.parts.flatMap((part) => collection(entity, part)),
  ];
  return [make('h2', {}, label(entity.kind, entity.key)), ...(all.length ? all : [note('This key holds nothing.')])];
}

async function showEntity() {
  const name = chosen;
  if (name === null) return;
  const entity = await call(`entity?${new URLSearchParams(name)}`);
  if (name === chosen) draw(byId('entity'), entity, sections);
}

function history(changes) {
  const row = ([ms, subject, lines]) => [make('span', {}, subject, note(time(ms))), make('div', {}, ...lines.map(([tag, text]) => make(tag, {}, text)))];
  return table('History', differences(changes).map(row), 'recent changes, newest first');
}

async function showHistory() {
  const known = past;
  if (known === null) return;
  const { error, off, skipped, changes, position } = await call(`history?${new URLSearchParams({ ...chosen, after: known.position ?? '' })}`);
  // The entity's own view shows why the cluster does not respond.
  if (error || known !== past) return;
  past = { position, changes: [...(skipped ? [] : known.changes), ...changes].slice(-HISTORY_ENTRIES) };
  if (off) draw(byId('history'), off, () => [note('Start funk dev with --feed 16 to see the history.')]);
  else draw(byId('history'), past.changes, history);
}

function choose(kind, key) {
  chosen = { kind, key };
  byId('kind').value = kind;
  byId('key').value = key;
  past = { changes: [] };
  draw(byId('history'), [], history);
  showEntity();
  showHistory();
}

async function showKeys() {
  const listing = await call('keys');
  isListed = listing.keys?.length > 0;
  draw(byId('keys'), listing, ({ error, kinds, keys, more }) => {
    if (error) return [problem(error)];
    if (!keys.length) return [note('No key holds anything yet.')];
    return [...keys.map((key, at) => button(label(kinds[at], key), () => choose(kinds[at], key))), note(more ? 'There are more: enter a key above.' : '')];
  });
}

async function poll(show, interval) {
  if (!document.hidden) await show();
  setTimeout(poll, interval, show, interval);
}

byId('list').onclick = showKeys;
byId('lookup').onsubmit = (event) => {
  event.preventDefault();
  choose(byId('kind').value, byId('key').value);
};
poll(showStatus, STATUS_INTERVAL);
poll(showEntity, ENTITY_INTERVAL);
poll(showHistory, ENTITY_INTERVAL);
poll(() => isListed || showKeys(), KEYS_INTERVAL);
