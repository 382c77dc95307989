// Finds entities by their key, a prefix of it, or a term in an index.

import { entityId } from '../api.js';
import { entityCommand, stateCommand } from '../commands.js';
import { h } from '../dom.js';
import { keyText, number, oneLine, termText } from '../format.js';
import { isJson } from '../json.js';
import { submitsTo } from '../routes.js';
import { read } from '../sources.js';
import { commandLine, entityLink, field, input, loaded, name, note, nothing, readMore, select, table, total, value } from '../widgets.js';
import { readInboxes } from './messages.js';

/** A search by prefix without a kind reads so many kinds at once. */
const KINDS_AT_ONCE = 6;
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

function preview({ value: shown, has_only_messages: hasOnlyMessages }) {
  if (hasOnlyMessages) return h('small', 'no value, but messages wait for it');
  return shown && value({ ...shown, is_truncated: false, text: shown.text && shown.text + (shown.is_truncated ? '…' : '') }, true);
}

function byIndex({ kind, index, term, match }, indexes) {
  // A term does not record its type. So `42` is searched as text and as a number, and likewise a tuple.
  const mayBeTyped = /^(-?\d|\[|true$|false$)/.test(term) && isJson(term);
  const ways = match === 'typed' ? [true] : mayBeTyped ? [false, true] : [false];
  const flag = (isSet) => (isSet ? '' : undefined);
  const sources = ways.map((isTyped) => read('api/find', { kind, index, term, is_prefix: flag(match === 'prefix'), is_typed: flag(isTyped) }, { wanted: 100 }));
  const items = sources.flatMap((source) => (source.isOld ? [] : (source.data?.items ?? [])));
  const unknown = sources.find((source) => !source.data || source.isOld);
  const isKnown = (all) => all.some((one) => one.kind === kind && one.name === index);
  const none = () => loaded(indexes, (all) => nothing(isKnown(all) ? 'No entity has such a term.' : `The cluster knows no index ${oneLine(index)} of this kind.`, kind));
  const fruitful = ways.filter((_, at) => sources[at].data?.items.length > 0);
  const command = (typed) => commandLine(stateCommand('find', [kind, index], { [match === 'prefix' ? 'prefix' : 'term']: term, typed }));
  return [
    h('div', items.length > 0 && table(['Key', 'Term', 'Value'], items.map((item) => [entityLink(item), termText(item.term), preview(item)]))),
    h('div', unknown ? loaded(unknown, () => []) : items.length === 0 && !sources.some((source) => source.data.next) && none()),
    h('div', sources.map((source) => readMore(source, `These are the first ${number(items.length)}.`))),
    h('div', match === 'prefix' && /^-?\d/.test(term) && note('A term that is a number has no prefix, so it matches only as a whole.')),
    (fruitful.length > 0 ? fruitful : ways).map(command),
  ];
}

const readKeys = (kind, prefix, isManual) => read('api/keys', { kind, prefix }, { isCostly: true, isManual, wanted: 100 });

/** One table with the keys of all these lists. `none` is the text for an empty one. With `inboxes`, it also has the keys that have only messages. */
function keyTable(sources, { kind, prefix = '', none, inboxes }) {
  const all = [...(inboxes ? [inboxes] : []), ...sources];
  const current = all.filter((source) => source.data && !source.isOld);
  const isWanted = (inbox) => (!kind || inbox.kind === kind) && (inbox.key ?? '').startsWith(prefix);
  const itemsOf = (source) => (source === inboxes ? source.data.items.filter(isWanted).map((inbox) => ({ ...inbox, has_only_messages: true })) : source.data.items);
  const items = new Map(current.flatMap(itemsOf).map((item) => [entityId(item), item]));
  const order = (a, b) => Number(b.key === prefix) - Number(a.key === prefix) || a.kind.localeCompare(b.kind) || keyText(a).localeCompare(keyText(b), 'en', { numeric: true });
  const rows = [...items.values()].sort(order).map((item) => [entityLink(item), name(item.kind), preview(item)]);
  const unknown = all.find((source) => !current.includes(source));
  const partial = current.filter((source) => source.data.next);
  const rest = (source) => {
    const noun = source === inboxes ? 'inboxes' : source.parameters.kind ? `keys of ${source.parameters.kind}` : 'keys';
    return readMore(source, `This page has read ${number(source.data.items.length)} of ${total(source.data)} ${noun}, from some of the shards.`);
  };
  return [
    h('div', rows.length > 0 && table(['Key', 'Kind', 'Value'], rows)),
    h('div', unknown ? loaded(unknown, () => []) : rows.length + partial.length === 0 && nothing(none, kind)),
    h('div', partial.map(rest)),
  ];
}

const commandFor = (item) => entityCommand(item.has_only_messages ? 'messages' : 'get', item);

const isEmpty = (source) => source.data?.items.length === 0 && !source.data.next;

/** The lists of the kinds, a few at a time. They are many, so they do not refresh by themselves. */
function readKinds(kinds, prefix) {
  const sources = [];
  for (const kind of kinds) {
    if (sources.filter((source) => source.readAt === undefined && !source.error).length >= KINDS_AT_ONCE) break;
    sources.push(readKeys(kind, prefix, true));
  }
  return sources;
}

/** A search by prefix reads all shards for each kind. So without a kind, it runs only if no key is exactly this one. */
function byPrefix(kind, prefix, kinds) {
  const exact = read('api/key', { kind, key: prefix });
  const lists = kind ? [readKeys(kind, prefix)] : isEmpty(exact) ? readKinds(kinds.names, prefix) : [];
  const none = kind ? 'No key of this kind begins with this.' : `No key of these kinds begins with this: ${kinds.names.map(oneLine).join(', ')}.`;
  const inboxes = [exact, ...lists].every(isEmpty) ? readInboxes() : undefined;
  const fruitful = lists.filter((source) => kind || source.data?.items.length > 0);
  const commands = [...fruitful.map((source) => stateCommand('find', [source.parameters.kind], { prefix })), ...(kind ? [] : (exact.data?.items ?? [])).map(commandFor)];
  return [
    keyTable([exact, ...(kind ? [] : kinds.unread), ...lists], { kind, prefix, none, inboxes }),
    !kind && exact.data?.items.length > 0 && note('Choose a kind to find all its keys that begin with this.'),
    commands.map(commandLine),
  ];
}

function results(parameters, kinds, indexes) {
  const { kind, prefix, index } = parameters;
  if (kind && index) return byIndex(parameters, indexes);
  if (prefix) return byPrefix(kind, prefix, kinds);
  const keys = readKeys(kind);
  const inboxes = isEmpty(keys) ? readInboxes() : undefined;
  return [keyTable([keys], { kind, none: 'There are no entities yet.', inboxes }), commandLine(stateCommand('list', kind ? [kind] : []))];
}

/** A proxy knows only the kinds of its routes. The first keys of the store show the others. */
function knownKinds({ kind }, declared) {
  const stored = kind ? undefined : readKeys();
  const names = new Set([...(declared.data ?? []), ...(stored?.data?.items ?? []).map((item) => item.kind)]);
  return { names: [...names].sort(), unread: [declared, stored].filter((source) => source && !source.data) };
}

export function entities(parameters) {
  const [declared, indexes] = ['api/kinds', 'api/indexes'].map((path) => read(path, {}, { intervalMs: 60_000 }));
  const kinds = knownKinds(parameters, declared);
  const named = indexes.data?.filter((index) => index.name !== null && index.state !== 'dropping') ?? [];
  const content = [keyForm(parameters, kinds.names), h('div', named.length > 0 && indexForm(parameters, named)), h('div', { id: 'results' }, results(parameters, kinds, indexes))];
  return { title: 'Entities', content };
}
