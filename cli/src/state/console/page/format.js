// Numbers, times and stored values as text.

/** The latest time that a `Date` can hold. A wait without a timeout ends after it. */
const MAX_TIME_MS = 8.64e15;
const UNITS = [['day', 86_400], ['h', 3600], ['min', 60]];
const CLOCK = new Intl.DateTimeFormat('en-GB', {
  year: 'numeric', month: '2-digit', day: '2-digit', hour: '2-digit', minute: '2-digit', second: '2-digit', timeZoneName: 'short',
});

export const number = (value) => value.toLocaleString('en');

export const count = (value, noun, plural = `${noun}s`) => `${number(value)} ${value === 1 ? noun : plural}`;

export const sentence = (text) => text[0].toUpperCase() + text.slice(1) + (text.endsWith('.') ? '' : '.');

export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return power ? `${(bytes / 1024 ** power).toFixed(1)} ${'KMGT'[power - 1]}iB` : `${bytes} B`;
}

export function duration(ms) {
  const seconds = Math.abs(ms) / 1000;
  const [unit, length] = UNITS.find(([, length]) => seconds >= 2 * length || seconds === length) ?? ['s', 1];
  const amount = Math.round(seconds / length);
  return unit === 'day' ? count(amount, 'day') : `${amount} ${unit}`;
}

/** In the largest unit that needs no rounding. */
export function exactDuration(ms) {
  const [unit, length] = [...UNITS, ['s', 1]].find(([, length]) => ms % (1000 * length) === 0) ?? ['ms', 0.001];
  const amount = Math.round(ms / 1000 / length);
  return unit === 'day' ? count(amount, 'day') : `${amount} ${unit}`;
}

export const isNever = (ms) => ms > MAX_TIME_MS;

/** In the zone of the browser, which it names. */
export function time(ms) {
  if (isNever(ms)) return 'never';
  const { year, month, day, hour, minute, second, timeZoneName } = Object.fromEntries(CLOCK.formatToParts(ms).map(({ type, value }) => [type, value]));
  return `${year}-${month}-${day} ${hour}:${minute}:${second} ${timeZoneName}`;
}

export function relative(ms) {
  const ahead = ms - Date.now();
  if (ahead <= 0 && ahead > -1000) return 'just now';
  return ahead > 0 ? `in ${duration(ahead)}` : `${duration(ahead)} ago`;
}

/** An error without the request by which the proxy has called the program. */
export const inProgramTerms = (error) => error.replace(/POST \/\S* failed with 500 Internal Server Error: /g, '').replace(/POST \/\S*( for its terms)? failed with/g, 'the program has responded with');

/** Escapes the characters that are invisible or reorder text, so that different strings look different. */
export const visible = (text) => text.replace(/(?![\n\t])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu, (found) => `\\u{${found.codePointAt(0).toString(16)}}`);

export const oneLine = (text) => visible(text).replaceAll('\n', '\\n').replaceAll('\t', '\\t');

export const shorten = (text, length) => (text.length > length ? `${text.slice(0, length).toWellFormed()}…` : text);

export const keyText = ({ key, key_hex: hex }) => (key === '' ? '(empty key)' : oneLine(key ?? `0x${hex}`));

const bytesOf = ({ text, base64 }) => (text === null ? Uint8Array.from(atob(base64), (byte) => byte.charCodeAt(0)) : new TextEncoder().encode(text));

/** The key of a row, as text or else in hexadecimal. */
export const itemText = (item) => oneLine(item.text ?? `0x${[...bytesOf(item)].map((byte) => byte.toString(16).padStart(2, '0')).join('')}`);

/** A term does not record its type, so an item that could encode a number is shown both ways. */
function termItem(item) {
  if (!/^[0-9a-f]{16}$/.test(item)) return item;
  const bits = BigInt(`0x${item}`);
  const [value] = new Float64Array(BigUint64Array.of(bits >> 63n ? bits ^ (1n << 63n) : ~bits).buffer);
  return `${value} (${item})`;
}

export function termText(term) {
  if (term.text === null) return itemText(term);
  // Each item of a tuple ends with a zero byte.
  return oneLine(term.text.endsWith('\0') ? `[${term.text.split('\0').slice(0, -1).map(termItem).join(', ')}]` : termItem(term.text));
}
