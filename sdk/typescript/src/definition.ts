// What the SDK knows about a kind: how its values are stored, and its handlers.
import type { Posted } from './caller.js';
import { json, type Codec } from './codecs.js';
import { checked } from './readback.js';
import { Versions, type Versioning } from './versions.js';

export const DEFAULT_KIND = 'proxy';

export interface KindOptions<T> extends Versioning<T> {
  /** `json` by default. */
  codec?: Codec<T>;
}

/** Takes an entity, and a message or the name of a timer or job. */
type Handler = (entity: never, input: never) => unknown;

export class Definition<T> {
  readonly codec: Codec<T>;
  isAttached = false;
  readonly #handlers = new Map<string, Handler>();

  constructor(
    readonly name: string,
    options: KindOptions<T>,
  ) {
    if (typeof name !== 'string' || !/^[\w-]{1,64}$/.test(name)) throw new TypeError(`${JSON.stringify(name)} cannot be a kind: use 1 to 64 letters, digits, - and _`);
    this.codec = new Versions(`the value of the kind ${name}`, options).around(checked(options.codec ?? json));
  }

  register(work: Posted, name: string, handler: Handler): void {
    if (this.#handlers.has(`${work} ${name}`)) throw new TypeError(`the kind ${this.name} has two handlers for the ${work} ${name}`);
    this.#handlers.set(`${work} ${name}`, handler);
  }

  /** The handler of the timer or job `remind` also gets `remind:ANYTHING`. */
  handler(work: Posted, name: string): Handler {
    const general = work === 'message' ? name : name.split(':')[0];
    const handler = this.#handlers.get(`${work} ${name}`) ?? this.#handlers.get(`${work} ${general}`);
    if (handler) return handler;
    throw new TypeError(`the kind ${this.name} has no handler for the ${work} ${name}; add one with ${work === 'message' ? 'on' : work}()`);
  }
}

/** The codec of a value without a `Kind`. */
export const untyped = new Versions<unknown>('the value').around(json);
