// The parts that several views share.

import { h } from './dom.js';
import { inProgramTerms, isNever, keyText, number, oneLine, relative, sentence, shorten, size, time, visible } from './format.js';
import { indented, isJson } from './json.js';
import { entityHref } from './routes.js';
import { read } from './sources.js';

const MAX_KEY_LENGTH = 80;
/** JSON of at most this length stays on one line. */
const SHORT_JSON = 60;

export const note = (...children) => h('p.note', ...children);

/** A name that the program has chosen. */
export const name = (text) => h('code', oneLine(text));

export const badge = (tone, text) => h(`span.badge.${tone}`, text);

export const button = (text, onclick, tone = '') => h(`button.${tone}`, { type: 'button', onclick }, text);

export const errorText = (text) => h('pre.error', visible(inProgramTerms(text)));

export const entityLink = (entity, further) => h('a.key', { href: entityHref(entity, further) }, shorten(keyText(entity), MAX_KEY_LENGTH));

export const when = (ms) => (isNever(ms) ? 'never' : h('span', `${relative(ms)} `, h('time', `(${time(ms)})`)));

export const field = (label, control) => h('label', h('span', label), control);

export function select(fieldName, chosen, options) {
  return h('select', { name: fieldName, id: `field-${fieldName}` }, options.map(([value, label]) => h('option', { value, selected: value === (chosen ?? '') }, label)));
}

export const input = (fieldName, value, attributes) => h('input', { name: fieldName, id: `field-${fieldName}`, value, autocomplete: 'off', ...attributes });

/** A stored value. Long JSON is indented, and has its raw text below, unless `isCompact`. */
export function value(shown, isCompact = false) {
  if (shown.error) return errorText(`This value cannot be read: ${shown.error}`);
  const isIndented = !isCompact && shown.text?.length > SHORT_JSON && isJson(shown.text);
  const text = isIndented ? indented(shown.text) : (shown.text ?? shown.base64);
  const raw = isIndented && text !== shown.text && h('details', h('summary', 'Raw text'), h('pre', visible(shown.text)));
  const remarks = [
    shown.bytes === 0 && 'empty',
    shown.text === null && 'binary, in Base64',
    shown.version > 1 && `version ${shown.version}`,
    shown.is_truncated && `the beginning of ${size(shown.bytes)}`,
  ].filter(Boolean);
  return h('div.value', text && h('pre', visible(text)), remarks.length > 0 && h('small', remarks.join(' · ')), raw);
}

export function commandLine(parts) {
  if (!parts) return note('No command can name this key. ', name('funk state export'), ' prints its entity.');
  const copy = async ({ currentTarget }) => {
    getSelection().selectAllChildren(currentTarget.previousSibling);
    await navigator.clipboard?.writeText(parts.join(''));
  };
  return h('div.command', h('code', parts[0], h('span', parts[1])), h('button', { type: 'button', onclick: copy, 'aria-label': 'Copy the command' }, 'Copy'));
}

/** `title` is a string, or a string and a remark. */
export function section(id, title, ...children) {
  const [heading, remark] = [title].flat();
  return h('section', { id }, h('h2', heading, remark && h('small', remark)), ...children);
}

/** A column's title may end with `#`, which aligns it as numbers. A row is an array of cells, or has `key` and `cells`. */
export function table(columns, rows) {
  const labels = columns.map((column) => column.replace('#', ''));
  const style = (at) => (columns[at].endsWith('#') ? 'number' : columns[at] ? '' : 'actions');
  const row = (cells, key) => h('tr', { 'data-key': key }, cells.map((cell, at) => h(`td.${style(at)}`, { 'data-label': labels[at] || undefined }, cell)));
  return h(
    'table',
    h('thead', h('tr', labels.map((label, at) => h(`th.${style(at)}`, { scope: 'col' }, label)))),
    h('tbody', rows.map((each) => row(each.cells ?? each, each.key))),
  );
}

/** Draws the data of a source. Data whose refresh has failed is marked as old. */
export function loaded(source, draw) {
  // The list keeps its height while a page is turned.
  if (!source.data && !source.error && source.placeholder) return h('div', h('div'), h('div.old.loading', draw(source.placeholder)));
  if (!source.data) return h('div', source.error ? h('p.failure', sentence(`this cannot be read: ${source.error.message}`)) : h('p.note.loading', 'Loading…'));
  const why = source.error ? `: ${source.error.message}` : '';
  const warning = source.isOld && h('p.failure', sentence(`not current. This was read at ${time(source.readAt ?? Date.now())}${why}`));
  return h('div', h('div', warning), h(`div.${source.isOld ? 'old' : ''}`, draw(source.data)));
}

/** Says that nothing was found. A `kind` that does not exist is the better explanation. */
export function nothing(text, kind) {
  if (!kind) return h('p.empty', text);
  return loaded(read('api/kind', { kind }, { isCostly: true }), ({ unknown }) => (unknown ? h('p.failure', visible(sentence(unknown))) : h('p.empty', text)));
}

/** How many items a list has in all, in words. */
export function total({ items, read: length = items.length, next, share }) {
  if (!next) return number(length);
  // A small sample, or one of a single shard, says too little.
  const estimate = share > 0 && length >= 100 && Number((length / share).toPrecision(2));
  return estimate > length ? `about ${number(estimate)}` : `at least ${number(length)}`;
}

/** Says that a list is incomplete, and offers to continue it. */
export function readMore(source, text, label = 'Read more') {
  if (!source.data?.next) return undefined;
  return h('p.more', `${text} `, source.isLoading ? h('span.loading', 'Reading…') : button(label, () => source.readMore()));
}
