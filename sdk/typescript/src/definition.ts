// What the SDK knows about a kind: how its values are stored, its indexes, and its handlers.
import { types } from 'node:util';
import type { Posted } from './caller.js';
import type { Reader } from './changes.js';
import { json, type Codec } from './codecs.js';
import { keyText, requireCanonical, type Key } from './keys.js';
import { checkName, operation, type Stored } from './protocol.js';
import { routeTo } from './routes.js';
import { escapeTerm, type Term } from './terms.js';
import { Versions, type ValueCodec, type Versioning } from './versions.js';

export const DEFAULT_KIND = 'proxy';
const MAX_INDEXES = 16;
const MAX_INDEX_NAME_BYTES = 64;
const MAX_INDEX_VERSION = 2 ** 32 - 2;

/** How the values of a kind are stored, and how requests reach its entities. */
export interface KindOptions<T> extends Versioning<T> {
  /** The codec of the entities' values: `json` by default. */
  codec?: Codec<T>;
  /** Converts a key to its canonical form, as `Number` does, or throws. Any other spelling fails with 404, and reaches no entity. */
  key?: (key: string) => Key;
  /** The `state=` of its routes: `url` by default. With `inline` the proxy locks the key first, also for longer paths, and sends the value with the request. */
  state?: 'url' | 'inline' | 'pipelined';
  /** Routes that no framework lists, as for WebSockets and Next.js. They have the syntax of `--route` without `kind=`, such as `/rooms/{key}`. */
  routes?: readonly string[];
  /** Fails a test, in `Cluster.stop`, if a job has left a signal unread and no `onUnread` has got it. */
  strictJobs?: boolean;
}

interface JobSettings {
  version: number;
  markSteps: boolean;
}

/** The terms of a value. `undefined` stands for none. */
export type Derive<T, K> = (value: T) => readonly K[] | ReadonlySet<K> | undefined;

/** Takes an entity, and a message, the name of a timer or job, or the reason of a failure. */
type Handler = (entity: never, input: never) => unknown;

type Work = Posted | 'rejection';

/** The method of `Kind` that registers a handler. */
const METHODS = { message: 'on', rejection: 'onRejected', timer: 'timer', job: 'job' };

export class Definition<T> {
  /** Whether the program has any kind. */
  static isUsed = false;
  readonly state: string | undefined;
  readonly routes: string[];
  readonly codec: ValueCodec<T>;
  /** Next.js loads the route that attaches a kind only when the proxy first posts to it. */
  isAttached = process.env.NEXT_RUNTIME !== undefined;
  readonly hasStrictJobs: boolean;
  onJobFailed: Handler | undefined;
  onUnread: Handler | undefined;
  /** By the name under which each job is registered. */
  readonly jobs = new Map<string, JobSettings>();
  readonly indexes = new Map<string, { version: number; derive: Derive<T, Term> }>();
  readonly readers = new Map<string, Reader>();
  readonly #handlers = new Map<string, Handler>();
  readonly #convertKey: KindOptions<T>['key'];

  constructor(
    readonly name: string,
    options: KindOptions<T>,
  ) {
    if (typeof name !== 'string' || !/^[\w-]{1,64}$/.test(name)) throw new TypeError(`${JSON.stringify(name)} cannot be a kind: use 1 to 64 letters, digits, - and _`);
    this.codec = new Versions(`the value of the kind ${name}`, options).around(options.codec ?? json);
    const { key, state, routes = [] } = options;
    if (key !== undefined && typeof key !== 'function') throw new TypeError(`the option key of the kind ${name} must be a function, such as Number`);
    if (![undefined, 'url', 'inline', 'pipelined'].includes(state)) throw new TypeError(`the option state of the kind ${name} must be url, inline or pipelined`);
    if (!Array.isArray(routes) || !routes.every((route) => /^\/.*(\{key\}| key=)/.test(route))) {
      throw new TypeError(`the option routes of the kind ${name} must be an array of routes with a key, such as ['/${name}/{key}']`);
    }
    this.#convertKey = key;
    this.state = state;
    this.hasStrictJobs = options.strictJobs ?? false;
    this.routes = routes.map((route) => routeTo(this, route));
    Definition.isUsed = true;
  }

  /** Returns the key's text, unless it is another spelling of a canonical one. */
  checkKey(key: Key): string {
    const text = keyText(key);
    if (this.#convertKey) requireCanonical(text, this.#convertKey);
    return text;
  }

  register(work: Work, name: string, handler: Handler): void {
    if (this.#handlers.has(`${work} ${name}`)) throw new TypeError(`the kind ${this.name} has two handlers for the ${work} ${name}`);
    this.#handlers.set(`${work} ${name}`, handler);
  }

  addReader(name: string, reader: Reader): void {
    if (typeof name !== 'string' || !/^[\w-]{1,64}$/.test(name) || name === 'archive') throw new TypeError('a handler of changes needs a name of 1 to 64 letters, digits, - and _, other than archive');
    if (typeof reader.handler !== 'function') throw new TypeError(`the handler of changes ${name} must be a function`);
    if (this.readers.has(name)) throw new TypeError(`the kind ${this.name} has two handlers of changes called ${name}`);
    this.readers.set(name, reader);
  }

  declareIndex(name: string, version: number, derive: Derive<T, Term>): void {
    if (checkName(name).length > MAX_INDEX_NAME_BYTES) throw new TypeError(`the name of the index ${name} has more than ${MAX_INDEX_NAME_BYTES} bytes`);
    if (!Number.isInteger(version) || version < 1 || version > MAX_INDEX_VERSION) throw new TypeError(`the version of the index ${name} must be an integer from 1, not ${version}`);
    if (typeof derive !== 'function') throw new TypeError(`the index ${name} needs a function that returns the terms of a value`);
    if (this.indexes.has(name)) throw new TypeError(`the kind ${this.name} has two indexes called ${name}`);
    if (this.indexes.size === MAX_INDEXES) throw new TypeError(`the kind ${this.name} has more than ${MAX_INDEXES} indexes`);
    this.indexes.set(name, { version, derive });
  }

  /**
   * The operations that set the terms of a value. They come from its bytes, as they do when an index is built.
   *
   * If those of the `previous` value fail too, the index leaves the entity out.
   */
  deriveTerms(stored: Stored, previous?: Stored | null): string[] {
    const value = this.codec.decode(stored);
    return Array.from(this.indexes, ([name, { version, derive }]) => {
      const path = `/indexes/${name}?version=${version}`;
      function lines(value: T): string {
        const terms = derive(value) ?? [];
        // A string would be taken for its characters.
        if (!Array.isArray(terms) && !types.isSet(terms)) throw new TypeError('its function must return an array of terms, such as [value.status]');
        return Array.from(terms as Iterable<Term>, (term) => `${escapeTerm(term)}\n`).join('');
      }
      try {
        return operation('PUT', path, lines(value));
      } catch (cause) {
        const reason = cause instanceof Error ? cause.message : String(cause);
        try {
          if (previous) lines(this.codec.decode(previous));
        } catch {
          return operation('PUT', `${path}&error=${escapeTerm(Buffer.from(reason.slice(0, 256)))}`);
        }
        throw new TypeError(`the index ${name} of the kind ${this.name}: ${reason}`, { cause });
      }
    });
  }

  /** The handler of the timer or job `remind` also gets `remind:ANYTHING`. */
  findHandler(work: Work, name: string): Handler | undefined {
    const general = work === 'timer' || work === 'job' ? name.split(':')[0] : name;
    return this.#handlers.get(`${work} ${name}`) ?? this.#handlers.get(`${work} ${general}`);
  }

  jobSettings(name: string): JobSettings {
    return this.jobs.get(name) ?? this.jobs.get(name.split(':')[0] ?? '') ?? { version: 1, markSteps: true };
  }

  handler(work: Work, name: string): Handler {
    const handler = this.findHandler(work, name);
    if (handler) return handler;
    throw new TypeError(`the kind ${this.name} has no handler for the ${work} ${name}; add one with ${METHODS[work]}()`);
  }
}

/** The codec of a value without a `Kind`. */
export const untyped = new Versions<unknown>('the value').around(json, true);
