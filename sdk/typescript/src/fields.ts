// Compares stored JSON with what a program's own codec has made of it. A codec with a schema drops the fields that it does not know,
// and fills in those that it misses. These are the rules J3 and J4 of docs/building/entity-types.md.
import { isDeepStrictEqual } from 'node:util';
import { bytes, json, text, type Codec } from './codecs.js';
import { isMarkedNumber, parseMarked, unmarkNumbers, wouldRound } from './numbers.js';
import { isObject, step } from './paths.js';
import { isSame, type Stored } from './protocol.js';
import { checkReadsBack } from './readback.js';
import { structured } from './structured.js';

type Tree = Record<string, unknown>;

/** A stored field that is missing when the codec writes the value back. */
interface Dropped {
  path: string;
  /** The names that lead to its object. */
  names: string[];
  name: string;
  object: Tree;
  /** What the codec writes for that object. */
  known: Tree;
}

interface Comparison {
  stored: unknown;
  known: unknown;
  /** The dropped fields that the codec ignores. It reads the others under another name. */
  unknown: Dropped[];
}

const keepsAll = (codec: object) => codec === json || codec === text || codec === bytes || codec === structured;
const isRecord = (value: unknown): value is Tree => isObject(value) && !Array.isArray(value);
const own = (value: unknown, name: string): unknown => (isObject(value) && Object.hasOwn(value, name) ? (value as Tree)[name] : undefined);
/** An assignment would treat `__proto__` differently. */
const define = (object: object, name: string, value: unknown, enumerable = true) => Reflect.defineProperty(object, name, { value, enumerable, writable: true, configurable: true });

/** `undefined` if it is not JSON. */
function parse(stored: Stored): unknown {
  try {
    return parseMarked(text.decode(stored)).value;
  } catch {
    return undefined;
  }
}

const print = (tree: unknown) => unmarkNumbers(JSON.stringify(tree));

function rewrite<T>(codec: Codec<T>, value: () => T): Stored | undefined {
  try {
    return codec.encode(value());
  } catch {
    return undefined;
  }
}

function findDropped(stored: unknown, known: unknown, path: string, names: string[], found: Dropped[]): Dropped[] {
  if (isMarkedNumber(stored) && typeof known === 'number') throw wouldRound(path);
  const isList = Array.isArray(stored) && Array.isArray(known) && stored.length === known.length;
  if (!isList && !(isRecord(stored) && isRecord(known))) return found;
  for (const [name, part] of Object.entries(stored)) {
    if (Object.hasOwn(known, name)) findDropped(part, own(known, name), path + step(stored, name), [...names, name], found);
    else found.push({ path, names, name, object: stored as Tree, known: known as Tree });
  }
  return found;
}

/** Another value, of the same type where that is simple. */
function altered(value: unknown): unknown {
  if (typeof value === 'number') return value === 1 ? 2 : 1;
  if (typeof value === 'boolean') return !value;
  return typeof value === 'string' && !isMarkedNumber(value) ? `${value}1` : 1;
}

/** Whether `probed` differs where `before` and `after` agree. They do not agree on a generated default, such as a random id. */
function differs(before: unknown, probed: unknown, after: unknown): boolean {
  if (isDeepStrictEqual(before, after)) return !isDeepStrictEqual(before, probed);
  if (!isObject(before) || !isObject(after)) return false;
  return !isObject(probed) || Object.keys({ ...before, ...probed }).some((name) => differs(own(before, name), own(probed, name), own(after, name)));
}

/** `undefined` if the codec keeps everything, or does not store JSON. */
function compare<T>(codec: Codec<T>, content: Stored, value: T): Comparison | undefined {
  const written = keepsAll(codec) ? undefined : rewrite(codec, () => value);
  if (written === undefined || isSame(written, content)) return undefined;
  const [stored, known] = [parse(content), parse(written)];
  const dropped = findDropped(stored, known, 'value', [], []);
  const reread = () => parse(rewrite(codec, () => codec.decode(print(stored))) ?? '');
  // One probe for each name, and not for each element of a list.
  const unknown = [...new Set(dropped.map(({ name }) => name))].flatMap((name) => {
    const fields = dropped.filter((field) => field.name === name);
    const originals = fields.map(({ object }) => object[name]);
    for (const { object } of fields) define(object, name, altered(object[name]));
    const probed = reread();
    fields.forEach(({ object }, at) => define(object, name, originals[at]));
    return differs(known, probed, reread()) ? [] : fields;
  });
  return unknown.length > 0 ? { stored, known, unknown } : undefined;
}

/** Decodes a value, unless a default would hide a renamed field. With `isMessage` it also refuses an unknown field that is not `null`. */
export function decodeFields<T>(codec: Codec<T>, content: Stored, isMessage = false): T {
  const value = codec.decode(content);
  for (const { path, name, object, known } of compare(codec, content, value)?.unknown ?? []) {
    const missing = Object.keys(known).find((other) => !Object.hasOwn(object, other));
    if (missing !== undefined) {
      throw new TypeError(`the stored ${path} lacks ${JSON.stringify(missing)} and has the unknown ${JSON.stringify(name)}, as after a rename; keep the stored name, or raise the version`);
    }
    if (isMessage && object[name] !== null) throw new TypeError(`the codec does not know the field ${JSON.stringify(name)} of ${path}; finish the rollout, or raise the version`);
  }
  return value;
}

/** Decodes what an older version has written, for `migrate`. The codec has the present schema, which may drop or reject the old fields. */
export function decodeOlder<T>(codec: Codec<T>, content: Stored): unknown {
  let value: T;
  try {
    value = codec.decode(content);
  } catch (error) {
    if (keepsAll(codec) || parse(content) === undefined) throw error;
    return json.decode(content);
  }
  for (const { names, name, object } of compare(codec, content, value)?.unknown ?? []) {
    const holder = names.reduce(own, value);
    // Hidden, so that `{ ...old }` still fits the schema. It is decoded when it is read, because it may have a number that would be rounded.
    if (isObject(holder) && !(name in holder)) Reflect.defineProperty(holder, name, { configurable: true, get: () => json.decode(print(object[name])) });
  }
  return value;
}

/** Adds the unknown fields of `stored` to `next`. An object is recognised by its path, and an element of a list by its content. */
function carry(stored: unknown, known: unknown, next: unknown, path: string, unknown: Map<unknown, string[]>): boolean {
  if (isRecord(stored) && isRecord(known) && isRecord(next)) {
    const added = (unknown.get(stored) ?? []).filter((name) => !Object.hasOwn(next, name));
    for (const name of added) define(next, name, stored[name]);
    return Object.keys(known).reduce((has, name) => carry(own(stored, name), known[name], own(next, name), path + step(known, name), unknown) || has, added.length > 0);
  }
  if (!Array.isArray(stored) || !Array.isArray(known) || !Array.isArray(next) || stored.length !== known.length) return false;
  const unmatched = new Map<string, number[]>();
  known.forEach((element, at) => {
    const content = JSON.stringify(element);
    if (!unmatched.get(content)?.push(at)) unmatched.set(content, [at]);
  });
  const matched = new Set<string>();
  let [hasCarried, hasNew] = [false, false];
  for (const element of next) {
    const content = JSON.stringify(element);
    const at = unmatched.get(content)?.shift();
    matched.add(content);
    if (at === undefined) hasNew = true;
    else hasCarried = carry(stored[at], known[at], element, `${path}[${at}]`, unknown) || hasCarried;
  }
  const hasUnknown = (tree: unknown): boolean => unknown.has(tree) || (isObject(tree) && Object.values(tree).some(hasUnknown));
  for (const [content, removed] of unmatched) {
    const isAmbiguous = () => new Set(stored.filter((_, at) => JSON.stringify(known[at]) === content).map(print)).size > 1;
    if ((hasNew && removed.some((at) => hasUnknown(stored[at]))) || (removed.length > 0 && matched.has(content) && isAmbiguous())) {
      throw new TypeError(`${path} has a changed element with fields that the codec does not know; finish the rollout, or let the schema keep unknown fields`);
    }
  }
  return hasCarried;
}

/** Returns `encoded`, which is that of `value`, with the fields of the `previous` content that the codec does not know. */
export function keepUnknownFields<T>(codec: Codec<T>, previous: Stored, value: T, encoded: Stored): Stored {
  const comparison = keepsAll(codec) ? undefined : compare(codec, previous, codec.decode(previous));
  if (!comparison) return encoded;
  const unknown = new Map<unknown, string[]>();
  for (const { object, name } of comparison.unknown) unknown.set(object, [...(unknown.get(object) ?? []), name]);
  const next = parse(encoded);
  if (!carry(comparison.stored, comparison.known, next, 'value', unknown)) return encoded;
  const merged = print(next);
  checkReadsBack(value, codec.decode(merged), 'it conflicts with stored fields that the codec does not know, so finish the rollout');
  return merged;
}
