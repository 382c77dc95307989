// The form in which the errors of steps are stored (rule W6).
import { inspect } from 'node:util';
import { text } from './codecs.js';
import { describe } from './failures.js';
import type { Stored } from './protocol.js';

const MAX_STORED_BYTES = 16 << 10;
const MAX_MESSAGE_CHARACTERS = 2000;
const MAX_LINE_CHARACTERS = 500;
const MAX_FIELD_CHARACTERS = 2 << 10;
const MAX_DEPTH = 5;
const MAX_FIELDS = 100;
const MAX_DROPPED_NAMES = 40;
const MAX_NAME_CHARACTERS = 64;
/** HTTP clients put credentials into these fields of their errors. */
const PRIVATE_FIELD = /^(config|options|request|req|headers)$/;
/** These are stored even if they are inherited or not enumerable. */
const USUAL_FIELDS = ['name', 'code', 'status', 'cause', 'errors', 'headers'];
/** Node and the SDK read these of any error, so that must not throw. */
const SILENT_FIELD = /^(name|message|stack|cause|errors|then|toJSON|inspect|href|@@nodejs\..*)$/;
/** Marks the name of a symbol from `Symbol.for`. */
const SYMBOL = '@@';

/** An object has its fields, the names of its classes, and the names of the properties that it has lost. Releases before 0.2.0 may have left the last out. */
type PackedObject = ['object' | 'error', Record<string, Packed>, string[], string[]?];
/** Anything but a scalar of JSON becomes an array that begins with a tag. */
type Packed = string | number | boolean | null | ['undefined'] | ['date' | 'bigint', string] | ['array', Packed[]] | PackedObject;

const isUndefined = (packed: Packed) => Array.isArray(packed) && packed[0] === 'undefined';

/** Of headers only `Retry-After` is kept. */
function packHeaders(headers: unknown): Packed | undefined {
  if (typeof headers !== 'object' || headers === null) return undefined;
  const { get } = headers as { get?: unknown };
  const [name = 'retry-after', own] = Object.entries(headers).find(([name]) => name.toLowerCase() === 'retry-after') ?? [];
  const value: unknown = typeof get === 'function' ? get.call(headers, name) : own;
  const kept = typeof value === 'string' ? { [name]: value } : {};
  return ['object', kept, typeof get === 'function' ? ['Headers'] : [], droppedNames(headers, { ...kept, get })];
}

/** `undefined` if the field is not stored. */
function packField(owner: object, name: string, depth: number): Packed | undefined {
  try {
    const value: unknown = Reflect.get(owner, name);
    const packed = name === 'headers' ? packHeaders(value) : PRIVATE_FIELD.test(name) ? undefined : pack(value, depth);
    if (packed === undefined || (value !== undefined && isUndefined(packed))) return undefined;
    return JSON.stringify(packed).length <= MAX_FIELD_CHARACTERS ? packed : undefined;
  } catch {
    // A getter has thrown.
    return undefined;
  }
}

/** The names of the properties of a value that its copy lacks. */
function droppedNames(value: object, kept: object): string[] {
  const names = new Set<string>();
  for (let at = value; at && at !== Error.prototype && at !== Object.prototype; at = Object.getPrototypeOf(at)) {
    for (const key of Reflect.ownKeys(at)) {
      const name = typeof key === 'string' ? key : Symbol.keyFor(key) && SYMBOL + key.description;
      if (name && name.length <= MAX_NAME_CHARACTERS && !(name in kept) && !SILENT_FIELD.test(name)) names.add(name);
    }
  }
  return [...names].slice(0, MAX_DROPPED_NAMES);
}

function pack(value: unknown, depth: number): Packed {
  if (value === null || typeof value === 'string' || typeof value === 'number' || typeof value === 'boolean') return value;
  if (typeof value === 'bigint') return ['bigint', String(value)];
  if (value instanceof Date) return ['date', String(value.getTime())];
  if (typeof value !== 'object' || depth < 0 || ArrayBuffer.isView(value)) return ['undefined'];
  if (Array.isArray(value)) return ['array', value.slice(0, MAX_FIELDS).map((item) => pack(item, depth - 1))];
  const classes: string[] = [];
  for (let at = Object.getPrototypeOf(value); at; at = Object.getPrototypeOf(at)) classes.push(at.constructor?.name);
  const isError = value instanceof Error;
  // Of an instance of another class, such as a response, only the scalars are kept.
  const inner = isError || classes.length < 2 ? depth - 1 : -1;
  const entries: [string, Packed][] = [];
  for (const name of new Set([...Object.keys(value).slice(0, MAX_FIELDS), ...USUAL_FIELDS.filter((name) => name in value)])) {
    const field = packField(value, name, inner);
    if (field !== undefined) entries.push([name, field]);
  }
  const fields = Object.fromEntries(entries);
  if (isError) fields['message'] = String(value.message).slice(0, MAX_MESSAGE_CHARACTERS);
  const dropped = droppedNames(value, fields);
  return isError ? ['error', fields, replayed.get(value) ?? classes, dropped] : ['object', fields, [], dropped];
}

/** The names of the classes of each error that was loaded. */
const replayed = new WeakMap<object, string[]>();

/**
 * Makes `instanceof` match loaded errors by the names of their classes. A process cannot look a class up by its name, but each class
 * of errors inherits this method. A match also gives the error that class's methods.
 */
function matchByName(): void {
  if (Object.hasOwn(Error, Symbol.hasInstance) || !Object.isExtensible(Error)) return;
  const usual = Function.prototype[Symbol.hasInstance];
  function hasInstance(this: ErrorConstructor, value: object): boolean {
    if (usual.call(this, value)) return true;
    if (!replayed.get(value)?.includes(this.name)) return false;
    // A base class must not replace the name of the error's own.
    const { constructor } = value;
    Object.setPrototypeOf(value, this.name === constructor.name ? this.prototype : Object.create(this.prototype, { constructor: { value: constructor } }));
    return true;
  }
  Object.defineProperty(Error, Symbol.hasInstance, { value: hasInstance, configurable: true, writable: true });
}

const keyOf = (name: string) => (name.startsWith(SYMBOL) ? Symbol.for(name.slice(SYMBOL.length)) : name);
const notStored = (what: string, hint = '') =>
  new TypeError(`${what} of a step's error is not stored, so a replay cannot read it; classify the error inside the step, and return a result or throw your own error${hint}`);

/** Makes it an error to read these properties, unless `instanceof` has restored a class that has them. */
function forbid(copy: object, names: string[]): void {
  for (const key of names.map(keyOf)) {
    Object.defineProperty(copy, key, {
      configurable: true,
      get() {
        const inherited = Object.getPrototypeOf(copy) as object;
        if (key in inherited) return Reflect.get(inherited, key, copy);
        throw notStored(`the property ${String(key)}`, '. The methods and getters of a class work once instanceof has matched it');
      },
      set: (value: unknown) => void Object.defineProperty(copy, key, { value, configurable: true, enumerable: true, writable: true }),
    });
  }
}

function withGet(headers: Record<string, unknown>): object {
  function get(name: string) {
    if (name.toLowerCase() === 'retry-after') return Object.values(headers)[0] ?? null;
    throw notStored(`the header ${name}`);
  }
  return Object.defineProperty(headers, 'get', { value: get });
}

function makeError(fields: Record<string, unknown>, classes: string[]): Error {
  const message = String(fields['message']);
  const error = classes[0] === 'DOMException' ? new DOMException(message, String(fields['name'])) : new Error(message);
  if (classes[0] !== error.constructor.name) {
    matchByName();
    const standIn = Object.defineProperty(class extends Error {}, 'name', { value: classes[0] });
    Object.setPrototypeOf(error, standIn.prototype);
  }
  replayed.set(error, classes);
  return Object.defineProperties(error, Object.getOwnPropertyDescriptors(fields));
}

function unpack(packed: Packed): unknown {
  if (!Array.isArray(packed)) return packed;
  switch (packed[0]) {
    case 'undefined':
      return undefined;
    case 'date':
      return new Date(Number(packed[1]));
    case 'bigint':
      return BigInt(packed[1]);
    case 'array':
      return packed[1].map((item) => unpack(item));
  }
  const [tag, stored, classes, dropped = []] = packed;
  const fields = Object.fromEntries(Object.entries(stored).map(([name, field]) => [name, unpack(field)]));
  const copy = tag === 'error' ? makeError(fields, classes) : classes[0] === 'Headers' ? withGet(fields) : fields;
  forbid(copy, dropped);
  return copy;
}

/** A line for operators, and then JSON with the time and the error. */
export function storeError(error: unknown): Uint8Array {
  const summary = error instanceof Error ? `${error.name}: ${describe(error)}` : inspect(error, { depth: 0 });
  const line = summary.slice(0, MAX_LINE_CHARACTERS).replace(/\s+/g, ' ');
  const encode = (packed: Packed) => Buffer.from(`${line}\n${JSON.stringify([Date.now(), packed])}`);
  const packed = pack(error, MAX_DEPTH);
  const whole = encode(packed);
  if (whole.length <= MAX_STORED_BYTES) return whole;
  if (!Array.isArray(packed) || packed[0] !== 'error') return encode(line);
  const fields = { name: packed[1]['name'] ?? '', message: packed[1]['message'] ?? '' };
  const short = encode(['error', fields, packed[2], droppedNames(error as Error, fields)]);
  return short.length <= MAX_STORED_BYTES ? short : encode(['error', fields, packed[2]]);
}

/** The copy gets the stack of `original`, for the program's log. */
export function loadError(stored: Stored, original?: unknown): unknown {
  const lines = text.decode(stored);
  const [, packed] = JSON.parse(lines.slice(lines.indexOf('\n'))) as [number, Packed];
  const error = unpack(packed);
  if (error instanceof Error && original instanceof Error) error.stack = original.stack;
  return error;
}
