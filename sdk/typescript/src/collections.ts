import { tail, type WaitOptions } from './calls.js';
import { json, type Codec } from './codecs.js';
import { reading } from './failures.js';
import { bodyOf, escape, query, type Body } from './protocol.js';
import type { Session } from './session.js';

/** How many rows or entries an iterator reads with one call. */
const PAGE_LENGTH = 256;

/** Items are ordered by their UTF-8 bytes. */
export interface Range {
  prefix?: string;
  /** The inclusive lower bound. Give this or `after`. */
  from?: string;
  after?: string;
  before?: string;
  reverse?: boolean;
  limit?: number;
}

export interface Entry<T> {
  index: number;
  /** The id of its event, from which a client can follow the log. */
  id: string;
  value: T;
}

type Rows = { length: number; rows: (Body & { item: string })[] };
type Entries = { first: number; next: number; entries: (Body & { index: number; id: string })[] };

class Collection<T, Page> {
  constructor(
    protected readonly session: Session,
    protected readonly path: string,
    protected readonly codec: Codec<T>,
  ) {}

  protected async page(parameters: Parameters<typeof query>[0]): Promise<Page> {
    return json.decode((await this.session.read(`${this.path}?${query(parameters)}`)) ?? '');
  }
}

export class MapReader<T> extends Collection<T, Rows> {
  async get(item: string): Promise<T | undefined> {
    const stored = await this.session.read(`${this.path}/${escape(item)}`);
    return stored === null ? undefined : reading(() => this.codec.decode(stored));
  }

  async length(): Promise<number> {
    return (await this.page({ limit: 0 })).length;
  }

  /** All rows in the range, read a page at a time. */
  async *range({ limit = Infinity, ...bounds }: Range = {}): AsyncGenerator<[item: string, value: T]> {
    while (limit > 0) {
      const { rows, length } = await this.page({ ...bounds, limit: Math.min(limit, PAGE_LENGTH) });
      for (const row of rows) {
        const item = decodeURIComponent(row.item);
        Object.assign(bounds, bounds.reverse ? { before: item } : { from: undefined, after: item });
        yield [item, reading(() => this.codec.decode(bodyOf(row)))];
      }
      // The rows of a snapshot may be newer than its length.
      if (rows.length === 0 || (rows.length === length && this instanceof DurableMap)) return;
      limit -= rows.length;
    }
  }
}

/** An ordered map of an entity. */
export class DurableMap<T> extends MapReader<T> {
  put(item: string, value: T): void {
    this.session.write('PUT', `${this.path}/${escape(item)}`, this.codec.encode(value));
  }

  delete(item: string): void {
    this.session.write('DELETE', `${this.path}/${escape(item)}`);
  }

  clear(): void {
    this.session.write('DELETE', this.path);
  }
}

export class LogReader<T> extends Collection<T, Entries> {
  constructor(
    session: Session,
    path: string,
    codec: Codec<T>,
    private readonly waitOnce: (options: WaitOptions) => Promise<Entry<T>[]>,
  ) {
    super(session, path, codec);
  }

  /** The durable entries after an id, as soon as there is one. Empty after the timeout. The key must not be locked. */
  wait(options: WaitOptions = {}): Promise<Entry<T>[]> {
    return this.waitOnce(options);
  }

  /** The same without end. It stops when `signal`, or else that of the entity, aborts. */
  tail({ after, signal = this.session.controller.signal }: Omit<WaitOptions, 'timeout'> = {}): AsyncGenerator<Entry<T>> {
    return tail(this.waitOnce, { after, signal });
  }

  /** The index of the oldest entry, and the one that the next entry gets. */
  async indexes(): Promise<{ first: number; next: number }> {
    const { first, next } = await this.page({ limit: 0 });
    return { first, next };
  }

  /** The entries from an index on, read a page at a time. */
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
    return entries.map((entry) => ({ index: entry.index, id: entry.id, value: reading(() => this.codec.decode(bodyOf(entry))) }));
  }
}

/** An append-only log of an entity. */
export class DurableLog<T> extends LogReader<T> {
  append(value: T): void {
    this.session.write('POST', this.path, this.codec.encode(value));
  }

  /** Deletes the entries before an index. */
  trim(before: number): void {
    // Not `query`, which omits an undefined bound: that would delete the log.
    this.session.write('DELETE', `${this.path}?before=${before}`);
  }

  keepLast(count: number): void {
    this.session.write('DELETE', `${this.path}?keep=${count}`);
  }

  clear(): void {
    this.session.write('DELETE', this.path);
  }
}
