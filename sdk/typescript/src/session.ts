import { FunkError } from './error.js';
import { changesHeader, operation, run, type Method, type Stored } from './protocol.js';

/** Far more than a transaction may have. It only keeps a runaway loop from taking all memory. */
const MAX_BUFFERED_CHARACTERS = 16 << 20;

/** The use of one state URL: buffers the writes, and keeps the calls in order. */
export class Session {
  /** What a successful response must carry. */
  headers: Record<string, string> = {};
  #buffer: string[] = [];
  #bufferedCharacters = 0;
  /** The buffer's length after the last `setValue`, so that the next can replace that write if it is still the last. */
  #lengthAfterValue = -1;
  /** Replaced with each transaction, so that a late reply cannot fill the next one's. `null`: the key has no value. */
  #cache: { value?: Stored | null };
  /** The last call, while it is in flight or has failed. Later calls wait for it, and share its failure. */
  #lastCall: Promise<unknown> | undefined;
  #hasSentWrites = false;
  #isClosed = false;

  constructor(
    private readonly url: string,
    /** An `outside` URL has no response, and serves one transaction. */
    readonly kind: 'request' | 'outside',
    inline?: string,
  ) {
    this.#cache = inline === undefined ? {} : { value: inline === 'none' ? null : Buffer.from(inline.slice(1, -1), 'base64') };
  }

  get isClosed(): boolean {
    return this.#isClosed;
  }

  checkOpen(): void {
    if (!this.#isClosed) return;
    throw new FunkError(410, 'this entity is closed: its response has begun or its transaction has ended; use it earlier, or call transaction()');
  }

  write(method: Method, path: string, body?: Stored): void {
    this.checkOpen();
    const encoded = operation(method, path, body);
    if (this.#bufferedCharacters + encoded.length > MAX_BUFFERED_CHARACTERS) {
      throw new FunkError(413, 'the changes exceed what one transaction may have; commit them in parts');
    }
    this.#bufferedCharacters += encoded.length;
    this.#buffer.push(encoded);
  }

  async read(path: string): Promise<Stored | null> {
    this.checkOpen();
    // A snapshot takes no writes along, because they would wait for the lock.
    return this.#call([...(path.startsWith('/snapshot') ? [] : this.#take()), operation('GET', path)]);
  }

  /** Nothing runs between the read of the cache and `use`, so concurrent updates see each other. */
  async withValue<R>(use: (value: Stored | null) => R): Promise<R> {
    this.checkOpen();
    const cache = this.#cache;
    if (cache.value === undefined) {
      const value = await this.read('');
      if (cache !== this.#cache) throw new FunkError(409, 'the transaction ended during a read; await reads before commit() and rollback()');
      if (cache.value === undefined) cache.value = value;
    }
    return use(cache.value);
  }

  setValue(value: string): void {
    this.checkOpen();
    if (value === this.#cache.value?.toString()) return;
    const replaces = this.#lengthAfterValue === this.#buffer.length;
    this.write('PUT', '', value);
    if (replaces) this.#bufferedCharacters -= this.#buffer.splice(-2, 1).join().length;
    this.#lengthAfterValue = this.#buffer.length;
    this.#cache.value = value;
  }

  deleteAll(): void {
    this.write('DELETE', '');
    this.#cache.value = null;
  }

  async end(how: 'commit' | 'rollback'): Promise<void> {
    this.checkOpen();
    const writes = this.#take();
    this.#cache = {};
    this.#isClosed = this.kind === 'outside';
    await (how === 'commit' ? this.#call([...writes, operation('POST', '/commit')]) : this.#rollback());
  }

  /** After a handler has thrown. An error handler may still respond with success, so what was sent is rolled back. */
  async abort(): Promise<void> {
    const needsRollback = this.kind === 'outside' || (this.#hasSentWrites && !this.#isClosed);
    if (!this.#isClosed) this.headers = {};
    this.#isClosed = true;
    this.#take();
    // If this fails, so has the transaction. The handler's own error says more.
    if (needsRollback) await this.#rollback().catch(() => {});
  }

  /** Before the response: moves the writes into `headers`, or sends them. The response must wait if this returns a promise. */
  close(status: number): Promise<unknown> | undefined {
    if (this.#isClosed) return undefined;
    this.#isClosed = true;
    const writes = this.#take();
    if (status >= 400) {
      this.headers = {};
      return undefined;
    }
    if (writes.length > 0) {
      const header = changesHeader(writes);
      if (header === undefined) return this.#call(writes);
      this.headers['funk-changes'] = header;
    }
    return this.#lastCall;
  }

  #take(): string[] {
    this.#hasSentWrites ||= this.#buffer.length > 0;
    this.#bufferedCharacters = 0;
    this.#lengthAfterValue = -1;
    return this.#buffer.splice(0);
  }

  #rollback(): Promise<unknown> {
    this.#lastCall = this.#lastCall?.catch(() => {});
    return this.#call([operation('POST', '/rollback')]);
  }

  #call(operations: string[]): Promise<Stored | null> {
    const call: Promise<Stored | null> = Promise.resolve(this.#lastCall).then(async () => {
      const reply = await run(this.url, operations);
      if (this.#lastCall === call) this.#lastCall = undefined;
      return reply;
    });
    this.#lastCall = call;
    return call;
  }
}
