// The errors of jobs, and the form in which those of steps are stored.
import { inspect } from 'node:util';

const MAX_STORED_BYTES = 16 << 10;
const MAX_MESSAGE_CHARACTERS = 2000;
const MAX_LINE_CHARACTERS = 500;
const MAX_FIELD_CHARACTERS = 2 << 10;
const MAX_DEPTH = 5;
/** HTTP clients put credentials into these fields of their errors. */
const PRIVATE_FIELD = /^(config|options|request|req|headers)$/;

/** Throw it, or an error with it as a `cause`, to make a job fail for good. The kind's `onJobFailed` gets the reason. */
export class GiveUp extends Error {
  /** The name of the error's class. */
  override readonly name = 'GiveUp';
}

/** The awaited job has failed for good, or was aborted. The message is the reason. */
export class JobFailed extends Error {
  /** The name of the error's class. */
  override readonly name = 'JobFailed';
}

/** The error, and all that it wraps. */
export function causes(error: unknown): Set<unknown> {
  const all = new Set([error]);
  for (const next of all) {
    if (next instanceof Error && 'cause' in next) all.add(next.cause);
    if (next instanceof AggregateError && Array.isArray(next.errors)) next.errors.forEach((inner) => all.add(inner));
  }
  return all;
}

export function reasonToGiveUp(error: unknown): string | undefined {
  for (const cause of causes(error)) if (cause instanceof GiveUp) return cause.message.trim() || 'the job has given up';
  return undefined;
}

const excused = new WeakSet<object>();

/** Marks an error with which a job uses up no attempt, because another version of the program may be able to run it. */
export function excuse<E>(error: E): E {
  if (error instanceof Object) excused.add(error);
  return error;
}

export const isExcused = (error: unknown): boolean => [...causes(error)].some((cause) => excused.has(cause as object));

/** Decodes what is stored. Another version of the program may have written it. */
export function reading<R>(decode: () => R): R {
  try {
    return decode();
  } catch (error) {
    throw excuse(error);
  }
}

/** Anything but a scalar of JSON becomes an array that begins with a tag. */
type Packed = string | number | boolean | null | ['undefined'] | ['date' | 'bigint', string] | ['array', Packed[]] | ['object' | 'error', Record<string, Packed>, string[]];

function pack(value: unknown, depth: number): Packed {
  if (value === null || typeof value === 'string' || typeof value === 'number' || typeof value === 'boolean') return value;
  if (typeof value === 'bigint') return ['bigint', String(value)];
  if (value instanceof Date) return ['date', String(value.getTime())];
  if (typeof value !== 'object' || depth < 0 || ArrayBuffer.isView(value)) return ['undefined'];
  if (Array.isArray(value)) return ['array', value.slice(0, 100).map((item) => pack(item, depth - 1))];
  const classes: string[] = [];
  for (let at = Object.getPrototypeOf(value); at; at = Object.getPrototypeOf(at)) classes.push(at.constructor?.name);
  const isError = value instanceof Error;
  // Of an instance of another class, such as a response, only the scalars are kept.
  const inner = isError || classes.length < 2 ? depth - 1 : -1;
  const fields: [string, Packed][] = [];
  for (const name of new Set([...Object.keys(value).slice(0, 100), 'name', 'code', 'status', 'cause', 'errors'].filter((name) => name in value))) {
    const field = PRIVATE_FIELD.test(name) ? undefined : pack(Reflect.get(value, name), inner);
    if (field !== undefined && JSON.stringify(field).length <= MAX_FIELD_CHARACTERS) fields.push([name, field]);
  }
  if (!isError) return ['object', Object.fromEntries(fields), []];
  return ['error', { ...Object.fromEntries(fields), message: String(value.message).slice(0, MAX_MESSAGE_CHARACTERS) }, replayed.get(value) ?? classes];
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
      return packed[1].map(unpack);
  }
  const [tag, stored, classes] = packed;
  const fields = Object.fromEntries(Object.entries(stored).map(([name, field]) => [name, unpack(field)]));
  if (tag === 'object') return fields;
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

/** A line for operators, and then JSON. */
export function storeError(error: unknown, at: number): Uint8Array {
  const text = error instanceof Error ? `${error.name}: ${error.message}` : inspect(error, { depth: 0 });
  const line = text.slice(0, MAX_LINE_CHARACTERS).replace(/\s+/g, ' ');
  const encode = (packed: Packed) => Buffer.from(`${line}\n${JSON.stringify([at, packed])}`);
  const packed = pack(error, MAX_DEPTH);
  const whole = encode(packed);
  if (whole.length <= MAX_STORED_BYTES) return whole;
  return encode(Array.isArray(packed) && packed[0] === 'error' ? ['error', { name: packed[1]['name'] ?? '', message: packed[1]['message'] ?? '' }, packed[2]] : line);
}

/** The error, and when it occurred. */
export function loadError(stored: string): { error: unknown; at: number } {
  const [at, packed] = JSON.parse(stored.slice(stored.indexOf('\n'))) as [number, Packed];
  return { error: unpack(packed), at };
}
