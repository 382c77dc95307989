// Finds entities by their key, a prefix of it, or a term in an index.

import { stateCommand } from '../commands.js';
import { h } from '../dom.js';
import { keyText, number, oneLine, termText } from '../format.js';
import { submitsTo } from '../routes.js';
import { read } from '../sources.js';
import { commandLine, entityLink, field, input, loaded, name, note, readMore, section, select, table, total, value } from '../widgets.js';

/** A search reads all shards for each kind, so one without a kind covers only so many. */
const MAX_KINDS = 4;
const MATCHES = [['', 'is'], ['prefix', 'begins with'], ['typed', 'is this JSON']];

function keyForm({ kind, prefix, index }, kinds) {
  const choices = [['', 'Any'], ...[...new Set([...kinds, kind ?? []].flat())].map((one) => [one, oneLine(one)])];
  const fields = [field('Kind', select('kind', index ? '' : kind, choices)), field('Key, or its beginning', input('prefix', prefix))];
  return h('form.filters', submitsTo('entities'), fields, h('button', 'Find'));
}

function indexForm(parameters, indexes) {
  const chosen = indexes.find(({ kind, name: index }) => kind === parameters.kind && index === parameters.index) ?? indexes[0];
  const choices = indexes.map(({ kind, name: index }, at) => [String(at), oneLine(`${index} of ${kind}`)]);
  const choice = select('choice', String(indexes.indexOf(chosen)), choices);
  choice.removeAttribute('name');
  // The URL names the kind and the index, which one choice sets together.
  const onchange = ({ currentTarget: form }) => {
    const { kind, name: index } = indexes[form.querySelector('select').value];
    [form.elements.kind.value, form.elements.index.value] = [kind, index];
    form.requestSubmit();
  };
  return h(
    'form.filters',
    submitsTo('entities'),
    h('input', { type: 'hidden', name: 'kind', value: chosen.kind }),
    h('input', { type: 'hidden', name: 'index', value: chosen.name }),
    field('Or by index', Object.assign(choice, { onchange: ({ currentTarget }) => onchange({ currentTarget: currentTarget.form }) })),
    field('where the term', select('match', parameters.match, MATCHES)),
    field('Term', input('term', parameters.term)),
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

function byPrefix(kind, prefix) {
  const source = read('api/keys', { kind, prefix }, { isSweep: true, wanted: 100 });
  const draw = (page) => {
    const items = [...new Map(page.items.map((item) => [JSON.stringify([item.kind, item.key, item.key_hex]), item])).values()];
    const order = (a, b) => Number(b.key === prefix) - Number(a.key === prefix) || a.kind.localeCompare(b.kind) || keyText(a).localeCompare(keyText(b), 'en', { numeric: true });
    const rows = items.sort(order).map((item) => [entityLink(item), name(item.kind), preview(item)]);
    return [
      h('div', rows.length ? table(['Key', 'Kind', 'Value'], rows) : !page.next && h('p.empty', prefix ? 'No key begins with this.' : 'There are no entities yet.')),
      readMore(source, `These are ${number(items.length)} of ${total({ ...page, items })} keys, from some of the shards.`),
    ];
  };
  return [loaded(source, draw), commandLine(prefix ? stateCommand('find', [kind], { prefix }) : stateCommand('list', kind ? [kind] : []))];
}

function results(parameters, kinds) {
  const { kind, prefix, index } = parameters;
  if (kind && index) return byIndex(parameters);
  if (kind || !prefix) return byPrefix(kind, prefix);
  return loaded(kinds, (all) => {
    const others = all.slice(MAX_KINDS).map((one) => h('li', name(one), ' ', entityLink({ kind: one, key: prefix })));
    return [
      all.slice(0, MAX_KINDS).map((one) => section(`kind.${one}`, h('span', 'Kind ', name(one)), byPrefix(one, prefix))),
      others.length > 0 && [note('The other kinds were not searched. Choose one above, or open this key in it:'), h('ul.plain', others)],
    ];
  });
}

export function entities(parameters) {
  const [kinds, indexes] = ['api/kinds', 'api/indexes'].map((path) => read(path, {}, { intervalMs: 60_000 }));
  const named = indexes.data?.filter((index) => index.name !== null && index.state !== 'dropping') ?? [];
  const content = [keyForm(parameters, kinds.data ?? []), h('div', named.length > 0 && indexForm(parameters, named)), h('div', { id: 'results' }, results(parameters, kinds))];
  return { title: 'Entities', content };
}
