// The values and rows that a session has handed out or stored. The store has its own copy, so a change in place would be lost. The commit fails instead.
// Storing the change would be worse: a program that removes a secret from its copy, for a response, would erase it.
import { json, type Codec } from './codecs.js';
import { isObject } from './paths.js';
import { isSame, type Stored } from './protocol.js';
import { isEqual } from './readback.js';
import type { Transaction } from './transaction.js';
import { splitVersion } from './versions.js';

/** From this number on, a commit forgets the unchanged copies. A job may read without end. */
const MAX_COPIES = 4096;

interface Copy {
  /** The path of its row. It is empty for the value. */
  path: string;
  transaction: Transaction;
  codec: Codec<unknown>;
  /** Its encoding when it was handed out, or last stored. */
  original: Stored | undefined;
}

function encode(codec: Codec<unknown>, value: object): Stored | undefined {
  try {
    const encoded = codec === json ? JSON.stringify(value) : codec.encode(value);
    // The codec `bytes` returns the value itself.
    return typeof encoded === 'string' ? encoded : Buffer.from(encoded);
  } catch {
    return undefined;
  }
}

function hasChanged(value: object, { codec, original }: Copy): boolean {
  if (original === undefined) return false;
  const present = encode(codec, value);
  // A codec may have several encodings of one value.
  return present === undefined || (!isSame(present, original) && !isEqual(codec.decode(present), codec.decode(original)));
}

export class Copies {
  readonly #copies = new Map<object, Copy>();
  /** For each path that has been read or written: what it stores, and its copies. */
  readonly #paths = new Map<string, { stored: Stored; values: object[] }>();

  /** What a path stores, if the session has read or written it. */
  storedAt(path: string): Stored | undefined {
    return this.#paths.get(path)?.stored;
  }

  add<T>(transaction: Transaction, path: string, stored: Stored, value: T, codec: Codec<T>): T {
    if (isObject(value)) this.#watch(value, stored, { path, transaction, codec, original: encode(codec, value) });
    return value;
  }

  /** Watches an object that the program has made and stored. Call it after `noteWrite`. */
  addWritten<T>(transaction: Transaction, path: string, stored: Stored, value: T, codec: Codec<T>, mayBeReverted: boolean): void {
    if (!isObject(value) || this.#copies.has(value)) return;
    // Most writes need no second encoding.
    const isPlain = codec === json && typeof stored === 'string' && !mayBeReverted && !splitVersion(stored);
    this.#watch(value, stored, { path, transaction, codec, original: isPlain ? stored : encode(codec, value) });
  }

  #watch(value: object, stored: Stored, copy: Copy): void {
    const { path } = copy;
    const values = this.#paths.get(path)?.values ?? [];
    values.push(value);
    this.#paths.set(path, { stored, values });
    this.#copies.set(value, copy);
  }

  /** A write takes the place of the other copies of its path, because it may have their changes, as in `{ ...copy }`. */
  noteWrite(path: string, stored: Stored, value: unknown): void {
    const [copy, read] = [this.#copies.get(value as object), this.#paths.get(path)];
    if (copy) copy.original = encode(copy.codec, value as object);
    if (!read) return;
    for (const other of read.values) if (other !== value) this.#copies.delete(other);
    this.#paths.set(path, { stored, values: copy?.path === path ? [value as object] : [] });
  }

  noteDeletion(path: string): void {
    for (const value of this.#paths.get(path)?.values ?? []) this.#copies.delete(value);
    this.#paths.delete(path);
  }

  noteDeletions(prefix: string): void {
    for (const path of this.#paths.keys()) if (path.startsWith(prefix)) this.noteDeletion(path);
  }

  /** The error of a commit that would lose a change. It has no item, which may be a secret. */
  findLoss(transaction: Transaction): TypeError | undefined {
    for (const [value, copy] of this.#copies) {
      if (copy.transaction !== transaction || !hasChanged(value, copy)) continue;
      const [what, method] = copy.path ? [`a row of the map ${copy.path.split('/')[2]}`, 'put'] : ['the value', 'set'];
      return new TypeError(`${what} was changed in place, which stores nothing; pass it to ${method}(), or change a copy from structuredClone()`);
    }
    return undefined;
  }

  /** After a rollback, the loss of changes is intended. */
  discard(transaction: Transaction): void {
    for (const copy of this.#copies.values()) if (copy.transaction === transaction) copy.original = undefined;
  }

  /** Call it at each commit. */
  trim(): void {
    if (this.#copies.size + this.#paths.size < MAX_COPIES) return;
    for (const [path, read] of this.#paths) {
      const last = read.values.at(-1);
      const isKept = (value: object, copy?: Copy) => copy && ((path === '' && value === last) || copy.transaction.isLocked || hasChanged(value, copy));
      read.values = read.values.filter((value) => isKept(value, this.#copies.get(value)) || void this.#copies.delete(value));
      if (path !== '' && read.values.length === 0) this.#paths.delete(path);
    }
  }
}
