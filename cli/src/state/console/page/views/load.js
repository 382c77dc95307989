// What is busy, full or behind? Keys, limits, the store, the readers of the feed, and indexes.

import { stateCommand } from '../commands.js';
import { h } from '../dom.js';
import { duration, number, size, time } from '../format.js';
import { read } from '../sources.js';
import { badge, commandLine, entityLink, errorText, loaded, name, note, section, table } from '../widgets.js';
import { limits } from './limits.js';

const INTERVAL = { intervalMs: 10_000 };

function busy() {
  const figures = (of) => [number(of.requests), `${(of.lock_micros / 1e6).toFixed(2)} s`, number(of.rejections), size(of.written_bytes)];
  const draw = ({ kinds, keys, missing }) => {
    const rows = [
      ...kinds.map((of) => [h('strong', 'All of ', name(of.kind)), ...figures(of)]),
      ...keys.map((of) => [h('span', name(of.kind), ' ', entityLink(of)), ...figures(of)]),
    ];
    return [
      rows.length ? table(['Entity', 'Requests#', 'Time locked#', 'Rejected#', 'Written#'], rows) : note('No entity was used in the last minute.'),
      Object.entries(missing).map(([node, reason]) => h('p.failure', `The figures of ${node} are missing: ${reason}`)),
    ];
  };
  return section('busy', ['Busy keys', 'in the last minute'], loaded(read('api/top', {}, INTERVAL), draw), commandLine(stateCommand('top')));
}

function store({ nodes, problems }) {
  const row = ({ name: node, entities }) => [
    h('strong', node), entities.log_bytes ? size(entities.log_bytes) : '–', size(entities.loaded_bytes), number(entities.overdue_timers),
    entities.commit_records ? `${(entities.commit_micros / 1000).toFixed(1)} ms` : '–',
  ];
  const reasons = ['store', 'store-space'].flatMap((id) => Object.keys(problems[id]?.reasons ?? {}));
  return section(
    'store',
    'Store',
    h('div', reasons.map(errorText)),
    table(['Node', 'Stored#', 'In memory#', 'Late timers#', 'Commit takes#'], nodes.filter((node) => node.entities).map(row)),
    note('With the default store, each node has a copy of all entities. This command reads them all, to tell which take the space:'),
    commandLine(stateCommand('usage')),
  );
}

function readerState(reader, failure) {
  if (failure) return h('div', badge('bad', `Has failed ${number(failure.failures)} times`), errorText(failure.last_error));
  if (reader.gap) return badge('bad', 'Has missed changes');
  if (reader.is_scanning) return badge('calm', 'Reads the present state');
  return reader.lag_bytes ? badge(reader.lag_ms < 60_000 ? 'calm' : 'warn', 'Behind') : badge('good', 'Up to date');
}

function feed() {
  const draw = ({ is_off: isOff, bytes, retention_bytes: retention, oldest_ms: oldestMs, readers, failing }) => {
    if (isOff) return note('The feed is off, so there are no readers and no archive.');
    // A handler that fails on its first page has no stored position.
    const all = [...readers, ...failing.filter((failure) => !readers.some((reader) => reader.name === failure.name))];
    const row = (reader) => [name(reader.name), readerState(reader, failing.find((failure) => failure.name === reader.name)), size(reader.lag_bytes ?? 0), duration(reader.lag_ms ?? 0)];
    return [
      h('p', `The feed has ${size(bytes)} of at most ${size(retention)}`, oldestMs && `, since ${time(oldestMs)}`, '.'),
      all.length ? table(['Reader', 'State', 'Unread#', 'Lag#'], all.map(row)) : note('No handler of changes and no archiver reads it.'),
    ];
  };
  return section('feed', 'Feed of changes and archive', loaded(read('api/feed', {}, INTERVAL), draw), commandLine(stateCommand('feed')));
}

function indexes(cluster) {
  const state = (index) => h(
    'div',
    badge({ ready: 'good', stale: 'warn' }[index.state] ?? 'calm', index.state),
    ['building', 'dropping'].includes(index.state) && ` ${number(index.shards_done)} of ${number(cluster.shards)} shards`,
    index.last_error && errorText(index.last_error),
  );
  const row = (index) => [index.name === null ? 'listing of keys' : name(index.name), name(index.kind), state(index)];
  const draw = (all) => (all.length ? table(['Index', 'Kind', 'State'], all.map(row)) : note('There are no indexes.'));
  return section('indexes', 'Indexes', loaded(read('api/indexes', {}, INTERVAL), draw), commandLine(stateCommand('indexes')));
}

export const load = (_, cluster) => ({ title: 'Load', content: [limits(), busy(), store(cluster), feed(), indexes(cluster)] });
