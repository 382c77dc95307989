import { json, type Codec } from './codecs.js';
import { reading } from './failures.js';
import { decodeFields, keepUnknownFields } from './fields.js';
import { bodyOf, escape, query, type Body, type Stored } from './protocol.js';
import { checked } from './readback.js';
import type { Session } from './session.js';
import { tail, wait, type Source, type TailOptions, type WaitOptions } from './tail.js';

/** How many rows or entries an iterator reads with one call. */
const PAGE_LENGTH = 256;

/** Which rows of a map to read. Items are ordered by their UTF-8 bytes. */
export interface Range {
  /** Only items that start with this. */
  prefix?: string;
  /** The inclusive lower bound. Give this or `after`. */
  from?: string;
  /** The exclusive lower bound. */
  after?: string;
  /** The exclusive upper bound. */
  before?: string;
  /** Begin with the highest item. */
  reverse?: boolean;
  /** The most rows to read: all by default. */
  limit?: number;
}

/** One entry of a log. */
export interface Entry<T> {
  /** Its position in the log, from 0. */
  index: number;
  /** The id of its event, from which a client can follow the log. */
  id: string;
  /** What was appended. */
  value: T;
}

type Rows = { length: number; rows: (Body & { item: string })[] };
type Entries = { first: number; next: number; entries: (Body & { index: number; id: string })[] };

class Collection<T, Page> {
  constructor(
    protected readonly session: Session,
    protected readonly path: string,
    protected readonly codec: Codec<T>,
    /** Whether a write must read back the same. */
    private readonly isChecked = false,
  ) {}

  /** @internal */
  protected encode(value: T): Stored {
    return (this.isChecked ? checked(this.codec) : this.codec).encode(value);
  }

  /** @internal */
  protected decode(stored: Stored): T {
    return reading(() => decodeFields(this.codec, stored));
  }

  protected async page(parameters: Parameters<typeof query>[0]): Promise<Page> {
    return json.decode((await this.session.read(`${this.path}?${query(parameters)}`)) ?? '');
  }
}

/** The reads of an ordered map. */
export class MapReader<T> extends Collection<T, Rows> {
  /** @internal */
  protected pathOf(item: string): string {
    return `${this.path}/${escape(item)}`;
  }

  #row(item: string, stored: Stored): T {
    const value = this.decode(stored);
    return this instanceof DurableMap ? this.session.handOut(this.pathOf(item), stored, value, this.codec) : value;
  }

  /** The value of an item, or `undefined`. */
  async get(item: string): Promise<T | undefined> {
    const stored = await this.session.read(this.pathOf(item));
    return stored === null ? undefined : this.#row(item, stored);
  }

  /** The number of rows. */
  async length(): Promise<number> {
    return (await this.page({ limit: 0 })).length;
  }

  /** All rows in the range, for `for await`. They are read a page at a time. */
  async *range({ limit = Infinity, ...bounds }: Range = {}): AsyncGenerator<[item: string, value: T]> {
    while (limit > 0) {
      const { rows, length } = await this.page({ ...bounds, limit: Math.min(limit, PAGE_LENGTH) });
      for (const row of rows) {
        const item = decodeURIComponent(row.item);
        Object.assign(bounds, bounds.reverse ? { before: item } : { from: undefined, after: item });
        yield [item, this.#row(item, bodyOf(row))];
      }
      // The rows of a snapshot may be newer than its length.
      if (rows.length === 0 || (rows.length === length && this instanceof DurableMap)) return;
      limit -= rows.length;
    }
  }
}

/** An ordered map of an entity. Its reads return copies. If you change one, pass it to `put`, or the commit fails. */
export class DurableMap<T> extends MapReader<T> {
  /** Adds or replaces a row. If you change the value afterwards, put it again, or the commit fails. */
  put(item: string, value: T): void {
    const [path, encoded] = [this.pathOf(item), this.encode(value)];
    const previous = this.session.copies.storedAt(path);
    const stored = previous === undefined ? encoded : keepUnknownFields(this.codec, previous, value, encoded);
    this.session.write('PUT', path, stored);
    this.session.noteWrite(path, stored, value, this.codec);
  }

  /** Deletes a row, if it exists. */
  delete(item: string): void {
    this.session.write('DELETE', this.pathOf(item));
    this.session.copies.noteDeletion(this.pathOf(item));
  }

  /** Deletes all rows. */
  clear(): void {
    this.session.write('DELETE', this.path);
    this.session.copies.noteDeletions(`${this.path}/`);
  }
}

/** The reads of a log. */
export class LogReader<T> extends Collection<T, Entries> {
  readonly #source: Source<T>;

  /** @internal */
  constructor(path: string, source: Source<T> & { session: Session }, isChecked = false) {
    super(source.session, path, source.codec, isChecked);
    this.#source = source;
  }

  /**
   * The durable entries after an id, as soon as there is one. Empty after the timeout. The key must not be locked.
   *
   * Rejects with `LogEnded` if the entity or the log of that id is gone, and with `LogTrimmed` after a gap.
   */
  async wait(options: WaitOptions = {}): Promise<Entry<T>[]> {
    this.#requireUnlocked();
    return wait(this.#source, { signal: this.session.controller.signal, ...options });
  }

  /**
   * The durable entries, each once and in order, until `signal`, or else that of the entity, aborts. A transaction may return this.
   *
   * Throws `LogEnded` when the entity that the handler or transaction has seen is deleted, and `LogTrimmed` after a gap.
   * It also throws `LogEnded` within a minute, unless `recheck` approves the reader.
   */
  tail({ signal = this.session.controller.signal, ...options }: TailOptions = {}): AsyncGenerator<Entry<T>> {
    return tail(this.#source, { ...options, signal }, () => this.#requireUnlocked());
  }

  #requireUnlocked(): void {
    if (this.session.isLocked && !this.session.isClosed) throw new TypeError('the log cannot grow while this transaction has the lock; await commit() first');
  }

  /** The index of the oldest entry, and the one that the next entry gets. */
  async indexes(): Promise<{ first: number; next: number }> {
    const { first, next } = await this.page({ limit: 0 });
    return { first, next };
  }

  /** The entries from an index on, for `for await`. They are read a page at a time. */
  async *read({ from = 0, limit = Infinity } = {}): AsyncGenerator<Entry<T>> {
    while (limit > 0) {
      const page = await this.page({ from, limit: Math.min(limit, PAGE_LENGTH) });
      yield* this.#decode(page);
      from = (page.entries.at(-1)?.index ?? page.next) + 1;
      if (from >= page.next) return;
      limit -= page.entries.length;
    }
  }

  /** The newest entries, or the newest before an index. The oldest of them comes first. */
  async last(count: number, { before }: { before?: number } = {}): Promise<Entry<T>[]> {
    let found: Entry<T>[] = [];
    for (;;) {
      const page = await this.page({ last: count - found.length, before });
      found = this.#decode(page).concat(found);
      before = page.entries[0]?.index ?? page.first;
      if (found.length >= count || before <= page.first) return found;
    }
  }

  #decode({ entries }: Entries): Entry<T>[] {
    return entries.map((entry) => ({ index: entry.index, id: entry.id, value: this.decode(bodyOf(entry)) }));
  }
}

/** An append-only log of an entity. */
export class DurableLog<T> extends LogReader<T> {
  /** Adds an entry at the end. */
  append(value: T): void {
    this.session.write('POST', this.path, this.encode(value));
  }

  /** Deletes the entries before an index. */
  trim(before: number): void {
    // Not `query`, which omits an undefined bound: that would delete the log.
    this.session.write('DELETE', `${this.path}?before=${before}`);
  }

  /** Deletes all but the newest `count` entries. */
  keepLast(count: number): void {
    this.session.write('DELETE', `${this.path}?keep=${count}`);
  }

  /** Deletes the log with all its entries. */
  clear(): void {
    this.session.write('DELETE', this.path);
  }
}
