// Turns the changes of one entity into the differences between its states.

/** The lines that the proxy and the SDKs put before a value. */
const PREAMBLE = /^(?:funk:.*\n)*/;
/** Funk's own maps, except those with the steps of a job. */
const INTERNAL_MAP = /^funk(?: jobs|\.traces)$/;
const MAX_DEPTH = 8;
const MAX_LINES = 40;

/** Keeps the digits of a number that JavaScript would round. */
const exact = (_, value, context) => (typeof value === 'number' && context && JSON.rawJSON ? JSON.rawJSON(context.source) : value);

function leaves(value, path) {
  const isNested = value !== null && typeof value === 'object' && !JSON.isRawJSON?.(value) && path.length < MAX_DEPTH;
  const entries = isNested ? Object.entries(value) : [];
  if (!entries.length) return [[path.length ? `${path.join('.')}: ` : '', JSON.stringify(value)]];
  return entries.flatMap(([name, inner]) => leaves(inner, [...path, /^[\w-]+$/.test(name) ? name : JSON.stringify(name)]));
}

/** The fields of a JSON value by their paths. Any other value is one field. */
function fields({ text, base64, truncated } = {}) {
  const value = text?.replace(PREAMBLE, '') ?? (base64 && `${base64} (Base64)`);
  if (value === undefined) return new Map();
  try {
    return new Map(leaves(JSON.parse(value, exact), []));
  } catch {
    return new Map([['', truncated ? `${value} (truncated)` : value]]);
  }
}

function difference(before, after) {
  const [old, now] = [fields(before), fields(after)];
  const changed = [...new Set([...old.keys(), ...now.keys()])].filter((path) => old.get(path) !== now.get(path));
  const line = (tag, values, path) => (values.has(path) ? [[tag, path + values.get(path)]] : []);
  const lines = changed.flatMap((path) => [...line('del', old, path), ...line('ins', now, path)]);
  return lines.length > MAX_LINES ? [...lines.slice(0, MAX_LINES), ['small', `and ${lines.length - MAX_LINES} more`]] : lines;
}

function subject({ type, map, log, item, item_hex: hex, index, text, base64 }) {
  const removed = (text ?? base64) === undefined ? ' removed' : '';
  const subjects = {
    value: `value${removed}`,
    row: `${map}[${item ?? `0x${hex}`}]${removed}`,
    entry: `${log}[${index}]`,
    'map-cleared': `${map} cleared`,
    'log-cleared': `${log} cleared`,
    'log-trimmed': `${log} trimmed before ${index}`,
  };
  return subjects[type] ?? type;
}

/** The last change that has set or removed the same value or row. */
function previous(earlier, { type, map, item, item_hex: hex }) {
  const isDeletion = (name) => name === 'deleted' || name === 'expired';
  if (type === 'value' || isDeletion(type)) return earlier.findLast((old) => old.type === 'value' || isDeletion(old.type));
  const hasRow = (old) => old.map === map && (old.type === 'map-cleared' || (old.item === item && old.item_hex === hex));
  return type === 'row' ? earlier.findLast((old) => hasRow(old) || isDeletion(old.type)) : undefined;
}

/** For each change, newest first: its time, what has changed, and lines as pairs of an element's name and its text. */
export function differences(changes) {
  const shown = changes.filter((change) => !INTERNAL_MAP.test(change.map));
  return shown.map((change, at) => [change.time_ms, subject(change), difference(previous(shown.slice(0, at), change), change)]).reverse();
}
