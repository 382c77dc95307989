// Turns the changes of one entity into the differences between its states.

import { itemText } from './format.js';
import { isJson, members } from './json.js';

const MAX_DEPTH = 8;
/** Aligning two arrays takes the product of their lengths in steps. Longer ones are compared by position. */
const MAX_ALIGNMENT_STEPS = 1_000_000;

/** The indexes of the items that two arrays have in common, as pairs in order: their longest common subsequence. */
function common(old, now) {
  if (old.length * now.length > MAX_ALIGNMENT_STEPS) return [];
  const lengths = Array.from({ length: old.length + 1 }, () => new Uint16Array(now.length + 1));
  for (let a = old.length - 1; a >= 0; a--) {
    for (let b = now.length - 1; b >= 0; b--) lengths[a][b] = old[a] === now[b] ? lengths[a + 1][b + 1] + 1 : Math.max(lengths[a + 1][b], lengths[a][b + 1]);
  }
  const pairs = [];
  for (let [a, b] = [0, 0]; a < old.length && b < now.length;) {
    if (old[a] === now[b]) pairs.push([a++, b++]);
    else if (lengths[a + 1][b] >= lengths[a][b + 1]) a++;
    else b++;
  }
  return pairs;
}

/** The items that differ, each as its index, its old text and its new text. An item that has only shifted is not among them. */
function changedItems(old, now) {
  const shorter = Math.min(old.length, now.length);
  let [start, end] = [0, 0];
  while (start < shorter && old[start] === now[start]) start++;
  while (start + end < shorter && old.at(-1 - end) === now.at(-1 - end)) end++;
  const [before, after] = [old, now].map((items) => items.slice(start, items.length - end));
  const changed = [];
  let [a, b] = [0, 0];
  for (const [nextA, nextB] of [...common(before, after), [before.length, after.length]]) {
    for (; a < nextA || b < nextB; a++, b++) changed.push([start + (b < nextB ? b : a), a < nextA ? before[a] : undefined, b < nextB ? after[b] : undefined]);
    [a, b] = [nextA + 1, nextB + 1];
  }
  return changed;
}

function changedFields(old, now) {
  return [...new Set([...old.keys(), ...now.keys()])].map((name) => [/^[\w-]+$/.test(name) ? name : JSON.stringify(name), old.get(name), now.get(name)]);
}

const replaced = (old, now, label = '') => [['del', old], ['ins', now]].filter(([, text]) => text !== undefined).map(([tag, text]) => [tag, label + text]);

/** Either JSON text may be `undefined`. */
function jsonLines(old, now, path) {
  if (old === now) return [];
  const [before, after] = [old, now].map((text) => (text !== undefined && path.length < MAX_DEPTH ? members(text) : undefined));
  const isOf = (type) => (old === undefined || before instanceof type) && (now === undefined || after instanceof type);
  const changed = isOf(Array) ? changedItems(before ?? [], after ?? []) : isOf(Map) ? changedFields(before ?? new Map(), after ?? new Map()) : [];
  const lines = changed.flatMap(([name, ...texts]) => jsonLines(...texts, [...path, name]));
  return lines.length > 0 ? lines : replaced(old, now, path.length > 0 ? `${path.join('.')}: ` : '');
}

function difference(before, after) {
  if (before?.is_truncated || after?.is_truncated) return [['small', 'The value is too large to compare.']];
  const [old, now] = [before, after].map((value) => (value ? (value.text ?? `${value.base64} (Base64)`) : undefined));
  if (old === now) return [];
  return [old, now].every((text) => text === undefined || isJson(text)) ? jsonLines(old, now, []) : replaced(old, now);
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

const isDeletion = ({ event }) => event === 'deleted' || event === 'expired';

/** The last change that has set or removed the same value or row. `earlier` has the newest first. */
function previous(earlier, change) {
  const { event, collection, item } = change;
  if (event === 'value' || isDeletion(change)) return earlier.find((old) => old.event === 'value' || isDeletion(old));
  const isSameItem = (old) => old.event === 'row' && old.item.text === item.text && old.item.base64 === item.base64;
  const hasRow = (old) => old.collection === collection && (old.event === 'map-cleared' || isSameItem(old));
  return event === 'row' ? earlier.find((old) => hasRow(old) || isDeletion(old)) : undefined;
}

/** A map ends with its last row, which the feed reports as a `clear` in the same commit. */
function endsMap(row, next) {
  return row?.event === 'row' && !row.value && next?.event === 'map-cleared' && next.collection === row.collection && next.time_ms === row.time_ms;
}

function described(change, at, changes) {
  if (endsMap(changes[at + 1], change)) return [];
  const before = previous(changes.slice(at + 1), change);
  const lines = [...difference(before?.value, change.value), ...(endsMap(change, changes[at - 1]) ? [['small', 'No row is left.']] : [])];
  return [{ timeMs: change.time_ms, subject: subject(change), lines, isFirst: !before && ['value', 'row'].includes(change.event) }];
}

const computed = new WeakMap();

/** For each change: its time, what has changed, and lines as pairs of an element's name and its text. The newest come first in both. */
export function differences(changes) {
  if (!computed.has(changes)) computed.set(changes, changes.flatMap(described));
  return computed.get(changes);
}
