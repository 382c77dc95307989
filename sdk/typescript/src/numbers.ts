// Finds the numbers in JSON that JavaScript would round. Uses only web APIs.

/** Matches all text with such a number, and little else. */
const SUSPECT = /(?:^|[:,[])\s*-?(?:[\d.]{16}|[\d.]+[eE][+-]?\d{3})/;
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.]*(?:[eE][+-]?\d+)?/g;
/** Other languages print a double with up to so many significant digits. */
const MAX_DOUBLE_DIGITS = 17;
/** Begins a string that stands for a number. It is random, so that no stored string has it. */
const MARK = `number-${Math.random().toString(36).slice(2)}:`;
const MARKED = new RegExp(`"${MARK}([^"]+)"`, 'g');

const significantDigits = (number: string) => number.replace(/[eE].*|\D/g, '').replace(/^0+/, '').match(/^\d*[1-9]/)?.[0] ?? '';

/** Whether the number would be written back with its value. */
function isExact(token: string): boolean {
  const [number, digits] = [Number(token), significantDigits(token)];
  if (digits === significantDigits(String(number))) return true;
  return /[.eE]/.test(token) && digits.length <= MAX_DOUBLE_DIGITS && Number.isFinite(number) && number !== 0;
}

/** Replaces each number that JavaScript would round by a string, which `unmarkNumbers` turns back. On other text than JSON it can be slow. */
export function markNumbers(text: string): string {
  return SUSPECT.test(text) ? text.replace(STRING_OR_NUMBER, (token) => (token.startsWith('"') || isExact(token) ? token : `"${MARK}${token}"`)) : text;
}

/** Parses JSON with marked numbers. */
export function parseMarked(text: string): { value: unknown; hasMarks: boolean } {
  const value = JSON.parse(text) as unknown;
  const marked = markNumbers(text);
  return marked === text ? { value, hasMarks: false } : { value: JSON.parse(marked), hasMarks: true };
}

export const unmarkNumbers = (text: string): string => text.replace(MARKED, '$1');

export const isMarkedNumber = (value: unknown): boolean => typeof value === 'string' && value.startsWith(MARK);

export const wouldRound = (where: string) => new RangeError(`${where} has a number that JavaScript would round; write it as a string, or read it with a codec that keeps its digits`);

/** Parses JSON. A number that JavaScript would round throws when it is used, so the rest stays readable. */
export function parseGuarded(text: string): unknown {
  const { value, hasMarks } = parseMarked(text);
  const root = { value };
  function refuse(): never {
    throw wouldRound('this part of the JSON');
  }
  for (const pending: object[] = hasMarks ? [root] : []; pending.length > 0; ) {
    const holder = pending.pop() as object;
    for (const [name, part] of Object.entries(holder)) {
      if (isMarkedNumber(part)) Object.defineProperty(holder, name, { get: refuse });
      else if (typeof part === 'object' && part !== null) pending.push(part as object);
    }
  }
  return root.value;
}
