// Finds entities by their key, a prefix of it, or a term in an index.

import { entityCommand, stateCommand } from '../commands.js';
import { h } from '../dom.js';
import { keyText, number, oneLine, termText } from '../format.js';
import { submitsTo } from '../routes.js';
import { read } from '../sources.js';
import { commandLine, entityLink, field, input, loaded, name, note, readMore, select, table, total, value } from '../widgets.js';

/** A search by prefix without a kind covers only so many. */
const MAX_KINDS = 6;
const MATCHES = [['', 'is'], ['prefix', 'begins with'], ['typed', 'is this JSON']];

function keyForm({ kind, prefix, index }, kinds) {
  const choices = [['', 'Any'], ...[...new Set([...kinds, kind ?? []].flat())].map((one) => [one, oneLine(one)])];
  const fields = [field('Kind', select('kind', index ? '' : kind, choices)), field('Key, or its beginning', input('prefix', prefix))];
  return h('form.filters', submitsTo('entities'), fields, h('button', 'Find'));
}

function indexForm(parameters, indexes) {
  const chosen = indexes.findIndex(({ kind, name: index }) => kind === parameters.kind && index === parameters.index);
  const choices = indexes.map(({ kind, name: index }, at) => [String(at), oneLine(`${index} of ${kind}`)]);
  const toParameters = ({ choice, ...others }) => ({ kind: indexes[choice].kind, index: indexes[choice].name, ...others });
  return h(
    'form.filters',
    submitsTo('entities', toParameters),
    field('Or by index', select('choice', String(chosen), choices)),
    field('Its term', select('match', parameters.match, MATCHES)),
    field('Term; empty for all', input('term', parameters.term)),
    h('button', 'Find'),
  );
}

const preview = (item) => item.value && value({ ...item.value, is_truncated: false, text: item.value.text && item.value.text + (item.value.is_truncated ? '…' : '') }, true);

function byIndex({ kind, index, term, match }) {
  const flag = (wanted) => (match === wanted ? '' : undefined);
  const source = read('api/find', { kind, index, term, is_prefix: flag('prefix'), is_typed: flag('typed') });
  const draw = ({ items }) => [
    items.length ? table(['Key', 'Term', 'Value'], items.map((item) => [entityLink(item), termText(item.term), preview(item)])) : h('p.empty', 'No entity has such a term.'),
    readMore(source, `These are the first ${number(items.length)}.`),
  ];
  return [loaded(source, draw), commandLine(stateCommand('find', [kind, index], { [match === 'prefix' ? 'prefix' : 'term']: term, typed: match === 'typed' }))];
}

const readKeys = (kind, prefix) => read('api/keys', { kind, prefix }, { isCostly: true, wanted: 100 });

/** One table with the keys of all these lists. */
function keyTable(sources, prefix) {
  const current = sources.filter((source) => source.data && !source.isOld);
  const items = new Map(current.flatMap((source) => source.data.items).map((item) => [JSON.stringify([item.kind, item.key, item.key_hex]), item]));
  const order = (a, b) => Number(b.key === prefix) - Number(a.key === prefix) || a.kind.localeCompare(b.kind) || keyText(a).localeCompare(keyText(b), 'en', { numeric: true });
  const rows = [...items.values()].sort(order).map((item) => [entityLink(item), name(item.kind), preview(item)]);
  const unknown = sources.find((source) => !current.includes(source));
  const partial = current.filter((source) => source.data.next);
  const rest = (source) => {
    const of = source.parameters.kind ? ` of ${source.parameters.kind}` : '';
    return readMore(source, `This page has read ${number(source.data.items.length)} of ${total(source.data)} keys${of}, from some of the shards.`);
  };
  return [
    h('div', rows.length > 0 && table(['Key', 'Kind', 'Value'], rows)),
    h('div', unknown ? loaded(unknown, () => []) : rows.length + partial.length === 0 && h('p.empty', prefix ? 'No key begins with this.' : 'There are no entities yet.')),
    h('div', partial.map(rest)),
  ];
}

/** A search by prefix reads all shards for each kind. So without a kind, it runs only if no key is exactly this one. */
function byPrefix(kind, prefix, kinds) {
  const exact = read('api/key', { kind, key: prefix });
  const searched = kind ? [kind] : exact.data?.items.length === 0 ? (kinds.data ?? []).slice(0, MAX_KINDS) : [];
  const isComplete = kind || !exact.data || !kinds.data || searched.length === kinds.data.length;
  const commands = searched.length ? searched.map((one) => stateCommand('find', [one], { prefix })) : exact.data?.items.map((item) => entityCommand('get', item));
  return [
    keyTable([exact, ...(kind || kinds.data ? [] : [kinds]), ...searched.map((one) => readKeys(one, prefix))], prefix),
    !isComplete && note(searched.length ? `Only the first ${MAX_KINDS} kinds were searched by prefix. ` : '', 'Choose a kind to find all its keys that begin with this.'),
    commands?.map(commandLine),
  ];
}

function results(parameters, kinds) {
  const { kind, prefix, index } = parameters;
  if (kind && index) return byIndex(parameters);
  return prefix ? byPrefix(kind, prefix, kinds) : [keyTable([readKeys(kind)]), commandLine(stateCommand('list', kind ? [kind] : []))];
}

export function entities(parameters) {
  const [kinds, indexes] = ['api/kinds', 'api/indexes'].map((path) => read(path, {}, { intervalMs: 60_000 }));
  const named = indexes.data?.filter((index) => index.name !== null && index.state !== 'dropping') ?? [];
  const content = [keyForm(parameters, kinds.data ?? []), h('div', named.length > 0 && indexForm(parameters, named)), h('div', { id: 'results' }, results(parameters, kinds))];
  return { title: 'Entities', content };
}
