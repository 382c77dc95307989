// Turns the changes of one entity into the differences between its states.

import { itemText, parseExactly, shorten } from './format.js';

const MAX_DEPTH = 8;
const MAX_LINES = 40;
const MAX_LINE_LENGTH = 2000;

function leaves(value, path) {
  const isNested = value !== null && typeof value === 'object' && !JSON.isRawJSON?.(value) && path.length < MAX_DEPTH;
  const entries = isNested ? Object.entries(value) : [];
  if (!entries.length) return [[path.length ? `${path.join('.')}: ` : '', JSON.stringify(value)]];
  return entries.flatMap(([name, inner]) => leaves(inner, [...path, /^[\w-]+$/.test(name) ? name : JSON.stringify(name)]));
}

/** The fields of a JSON value by their paths. Any other value is one field. */
function fields(value) {
  if (!value) return new Map();
  const json = value.text && !value.is_truncated ? parseExactly(value.text) : undefined;
  return new Map(json === undefined ? [['', value.text ?? `${value.base64} (Base64)`]] : leaves(json, []));
}

function difference(before, after) {
  if (before?.is_truncated || after?.is_truncated) return [['small', 'The value is too large to compare.']];
  const [old, now] = [fields(before), fields(after)];
  const changed = [...new Set([...old.keys(), ...now.keys()])].filter((path) => old.get(path) !== now.get(path));
  const line = (tag, values, path) => (values.has(path) ? [[tag, shorten(path + values.get(path), MAX_LINE_LENGTH)]] : []);
  const lines = changed.flatMap((path) => [...line('del', old, path), ...line('ins', now, path)]);
  return lines.length > MAX_LINES ? [...lines.slice(0, MAX_LINES), ['small', `And ${lines.length - MAX_LINES} more lines.`]] : lines;
}

function subject({ event, collection, item, index, value }) {
  const removed = value ? '' : ' removed';
  const subjects = {
    'value': `value${removed}`,
    'row': item && `${collection}[${itemText(item)}]${removed}`,
    'entry': `${collection}[${index}]`,
    'map-cleared': `${collection} cleared`,
    'log-cleared': `${collection} cleared`,
    'log-trimmed': `${collection} trimmed before ${index}`,
  };
  return subjects[event] ?? event;
}

/** The last change that has set or removed the same value or row. `earlier` has the newest first. */
function previous(earlier, { event, collection, item }) {
  const isDeletion = (name) => name === 'deleted' || name === 'expired';
  if (event === 'value' || isDeletion(event)) return earlier.find((old) => old.event === 'value' || isDeletion(old.event));
  const isSameItem = (old) => old.event === 'row' && old.item.text === item.text && old.item.base64 === item.base64;
  const hasRow = (old) => old.collection === collection && (old.event === 'map-cleared' || isSameItem(old));
  return event === 'row' ? earlier.find((old) => hasRow(old) || isDeletion(old.event)) : undefined;
}

const computed = new WeakMap();

/** For each change: its time, what has changed, and lines as pairs of an element's name and its text. The newest come first in both. */
export function differences(changes) {
  const describe = (change, at) => {
    const before = previous(changes.slice(at + 1), change);
    const isFirst = !before && ['value', 'row'].includes(change.event);
    return { timeMs: change.time_ms, subject: subject(change), lines: difference(before?.value, change.value), isFirst };
  };
  if (!computed.has(changes)) computed.set(changes, changes.map(describe));
  return computed.get(changes);
}
