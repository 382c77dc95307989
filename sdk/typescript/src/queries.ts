// Queries of an index, and of the keys of a kind. They work on any node, with or without an entity.
import { find, running } from './calls.js';
import { json, type Codec } from './codecs.js';
import { bodyOf, query as parameters, type Body } from './protocol.js';
import { escapeTerm, unescapeBytes, upperBound, type Term } from './terms.js';

/** The start of a text or of bytes, or the first items of a tuple. */
export type Prefix<K> = K extends string ? string : K extends Uint8Array ? Uint8Array : K extends readonly unknown[] ? Readonly<Partial<K>> : never;

/** Conditions on terms of the type `K`, all of which must hold. */
export interface Query<K = Term> {
  /** Only this term. `undefined` is an error, so that a missing parameter does not match everything. */
  equal?: K;
  /** Texts that start with this text, or tuples that start with these items. Leave it out for all terms: `undefined` is an error. */
  prefix?: Prefix<K> | undefined;
  /** The inclusive lower bound. */
  from?: K | Prefix<K> | undefined;
  /** The exclusive lower bound. */
  after?: K | Prefix<K> | undefined;
  /** The inclusive upper bound. */
  through?: K | Prefix<K> | undefined;
  /** The exclusive upper bound. */
  before?: K | Prefix<K> | undefined;
  /** Begin with the highest term. */
  reverse?: boolean | undefined;
  /** The size of a page: 100 by default, and at most 1,000. */
  limit?: number | undefined;
  /** The `next` of the page before. */
  cursor?: string | undefined;
  /** Also read each entity's durable value. */
  values?: boolean | undefined;
}

/** One match of a query. */
export interface Found<V = undefined> {
  /** The entity's key. */
  key: string;
  /** The encoded term that has matched. */
  term: Uint8Array;
  /** Its durable value, if the query has `values: true`. If this program cannot read it, as that of a newer version, using it throws. */
  value: V;
}

/** Matches, ordered by term, and then by key. A page can be short or empty although `next` is set. */
export interface Page<V = undefined> {
  /** The matches. */
  entries: Found<V>[];
  /** The cursor of the next page, unless this is the last. */
  next: string | undefined;
}

/** The proxy counts no further. */
const MAX_COUNT = 100_000;

type Entry = Body & { key: string; term: string };

function conditions(query: Query): string[] {
  if (Object.prototype.toString.call(query) !== '[object Object]') throw new TypeError('a query is an object, such as { equal: TERM }');
  const { reverse, limit, cursor, values, ...terms } = query;
  // A misspelt condition, or a term that is missing by mistake, must not match every entity.
  const given = Object.entries(terms).filter(([name, term]) => term !== undefined || name === 'equal' || name === 'prefix');
  const escaped = given.map(([name, term]) => {
    if (!['equal', 'prefix', 'from', 'after', 'through', 'before'].includes(name)) throw new TypeError(`a query has no condition ${name}; use equal, prefix, from, after, through or before`);
    return `${name === 'equal' ? 'term' : name}=${escapeTerm(name === 'after' || name === 'through' ? upperBound(term as Term) : (term as Term))}`;
  });
  return [...escaped, parameters({ reverse, limit, cursor: cursor ?? undefined, values })].filter(Boolean);
}

/**
 * Finds entities with values of the type `V` by terms of the type `K`.
 *
 * A query sees every change that was acknowledged before it began, and not the uncommitted ones of its own handler.
 */
export class Index<V, K = Term> {
  readonly #target: string;
  readonly #codec: Codec<V>;

  /** @internal */
  constructor(target: { kind: string; index?: string; version?: number }, codec: Codec<V>) {
    this.#target = parameters(target);
    this.#codec = codec;
  }

  /** One page. It fails with status 503 while the index is incomplete. */
  find(query: Query<K> & { values: true }): Promise<Page<V>>;
  /** One page, without the values. */
  find(query?: Query<K>): Promise<Page>;
  async find(query: Query<K> = {}): Promise<Page<V | undefined>> {
    const text = await find(running.getStore(), [this.#target, ...conditions(query as Query)].join('&'));
    const { entries, next } = json.decode<{ entries: Entry[]; next: string | null }>(text);
    return { entries: entries.map((entry) => this.#found(entry)), next: next ?? undefined };
  }

  /** A value that cannot be read fails only where it is used, so that one entity cannot fail a whole page. */
  #found(entry: Entry): Found<V | undefined> {
    const [key, term] = [unescapeBytes(entry.key).toString(), unescapeBytes(entry.term)];
    try {
      return { key, term, value: (entry.text ?? entry.base64) === undefined ? undefined : this.#codec.decode(bodyOf(entry)) };
    } catch (error) {
      return {
        key,
        term,
        get value(): never {
          throw error;
        },
      };
    }
  }

  /** The number of entries in all pages. It stops at `upTo`, which is at most 100,000. Without that, it throws a `RangeError` at 100,000. */
  async count(query: Query<K> = {}, upTo?: number): Promise<number> {
    const text = await find(running.getStore(), [this.#target, parameters({ count: upTo ?? MAX_COUNT }), ...conditions(query as Query)].join('&'));
    const { count } = json.decode<{ count: number }>(text);
    if (upTo === undefined && count >= MAX_COUNT) throw new RangeError(`at least ${MAX_COUNT} entries match; pass upTo to stop counting there, or narrow the query`);
    return count;
  }

  /** The entries of all pages. An entity whose term changes meanwhile may appear twice, or not at all. */
  findAll(query: Query<K> & { values: true }): AsyncGenerator<Found<V>>;
  /** The entries of all pages, without the values. */
  findAll(query?: Query<K>): AsyncGenerator<Found>;
  async *findAll(query: Query<K> = {}): AsyncGenerator<Found<V | undefined>> {
    for (let page = await this.find(query); ; page = await this.find({ ...query, cursor: page.next })) {
      yield* page.entries;
      if (page.next === undefined) return;
    }
  }
}
