// Waits for the entries of a log, on any node. A cursor from the proxy binds the reader to one entity.
import { retry } from './calls.js';
import { json, type Codec } from './codecs.js';
import type { Entry } from './collections.js';
import { PlatformError } from './error.js';
import { decodeFields } from './fields.js';
import { address, bodyOf, checkName, query, request, type Body } from './protocol.js';
import type { Session } from './session.js';

const WAIT_SECONDS = 20;
/** How long the authorisation of a tail's reader lasts. It varies, so that readers do not reconnect together. */
const [MIN_READER_AGE_MS, MAX_READER_AGE_MS] = [35_000, 55_000];

/**
 * The entity of a log was deleted or has expired, or that cannot be ruled out. Or the reader's authorisation has expired.
 *
 * Authorise the reader again. The status is 410.
 */
export class LogEnded extends PlatformError {
  /** The name of the error's class. */
  override readonly name = 'LogEnded';

  constructor(message = 'the entity of this log has ended; authorise the reader again') {
    super(410, message);
  }
}

/** Entries of a log were deleted before they were read. The status is 410. */
export class LogTrimmed extends PlatformError {
  /** The name of the error's class. */
  override readonly name = 'LogTrimmed';

  constructor() {
    super(410, 'the log was trimmed past this position; read it anew, or pass onGap');
  }
}

/** Where the reading of a log begins, and when it stops. */
export interface TailOptions {
  /** The id of the last entry that the caller has. Without it, the log is read from its start. */
  after?: string | undefined;
  /** Stops the reading. */
  signal?: AbortSignal;
  /** Called if entries were deleted before they were read; the oldest entry follows. Without it, `LogTrimmed` is thrown. */
  onGap?: (() => unknown) | undefined;
  /**
   * Says whether the reader still has access. A tail calls it at least once a minute, and throws `LogEnded` unless the result is truthy.
   * Without it, a tail throws `LogEnded` at that time, except in a job.
   */
  recheck?: (() => unknown) | undefined;
}

/** The options of one wait for entries. */
export interface WaitOptions extends Omit<TailOptions, 'recheck'> {
  /** In seconds: 20 by default, and at most 60. */
  timeout?: number;
}

export interface Source<T> {
  /** The handler or transaction that reads, if any. */
  session: Session | undefined;
  kind: string;
  key: string;
  log: string;
  codec: Codec<T>;
}

/** `created`: the reader began on a key without an entity, and this page belongs to one that has been created since. */
type Page = { entries: (Body & { index: number; id: string })[]; cursor: string; gap: boolean; ended: boolean; created?: boolean };

async function readPage<T>({ session, kind, key, log, codec }: Source<T>, cursor: string, { after, timeout, signal, onGap }: WaitOptions) {
  const target = `/wait?${address(kind, key)}&${query({ log: checkName(log), after, timeout })}`;
  const get = (url: string) => request('GET', url + target, { signal, headers: { 'funk-cursor': cursor } });
  // The URL of a stream outlasts its session, and knows which entity the handler has seen.
  const early = cursor === 'new' && session?.kind === 'request' && session.isClosed ? await get(session.url).catch(() => {}) : undefined;
  const page = json.decode<Page>((early ?? (await retry(session, get, signal))).text);
  if (page.ended) throw new LogEnded();
  if (page.gap && !onGap) throw new LogTrimmed();
  if (page.gap) await onGap?.();
  return { ...page, entries: page.entries.map((entry) => ({ index: entry.index, id: entry.id, value: decodeFields(codec, bodyOf(entry)) })) };
}

function firstCursor({ session, kind, key }: Source<unknown>): string {
  return (session?.entity?.kind === kind && session.entity.key === key && session.cursor) || 'new';
}

export async function wait<T>(source: Source<T>, options: WaitOptions): Promise<Entry<T>[]> {
  let page = await readPage(source, options.after === undefined ? firstCursor(source) : 'after', options);
  // Without an entry the caller has no id beyond the gap, and would ask again at once.
  if (page.gap && !page.created && page.entries.length === 0) page = await readPage(source, page.cursor, options);
  if (page.created) await new Authorisation(source.session, undefined).checkAnew();
  return page.entries;
}

/** How long the reader of a tail may continue without a new check. */
class Authorisation {
  #expires = Infinity;

  constructor(
    session: Session | undefined,
    private readonly recheck: TailOptions['recheck'],
  ) {
    // A job reads for no client.
    if (recheck || !session?.attempt) this.#renew();
  }

  #renew(): void {
    this.#expires = performance.now() + MIN_READER_AGE_MS + Math.random() * (MAX_READER_AGE_MS - MIN_READER_AGE_MS);
  }

  get waitSeconds(): number {
    return Math.max(0, Math.min(WAIT_SECONDS, Math.ceil(this.#expires - performance.now()) / 1000));
  }

  /** The reader may have been authorised for an empty key or an earlier entity, which says nothing about the present one. */
  async checkAnew(): Promise<void> {
    if (this.#expires === Infinity) return;
    this.#renew();
    if (!(await this.recheck?.())) throw new LogEnded('the entity of this log may be newer than the authorisation of its reader; authorise the reader again');
  }

  async check(): Promise<void> {
    if (performance.now() < this.#expires) return;
    this.#renew();
    if (!(await this.recheck?.())) throw new LogEnded('the reader has to be authorised again: a tail ends within a minute, unless its recheck returns true');
  }
}

/** Ends without an error when the signal aborts. `beforeWait` throws if the log cannot grow. A reader without it does not depend on its session. */
export async function* tail<T>(source: Source<T>, { after, signal, onGap, recheck }: TailOptions, beforeWait?: () => void): AsyncGenerator<Entry<T>> {
  let cursor = firstCursor(source);
  const authorisation = new Authorisation(source.session, recheck);
  // Rule E24: a tail by key does not know which entity the program has checked.
  let needsFirstRecheck = recheck !== undefined && !beforeWait;
  for (let isFirst = true; !signal?.aborted; isFirst = false) {
    await authorisation.check();
    beforeWait?.();
    // The first request does not wait, because its retry could bind the reader to a later entity.
    const page = await readPage(source, cursor, { after, signal, onGap, timeout: isFirst ? 0 : authorisation.waitSeconds }).catch((error: unknown) => {
      if (!signal?.aborted) throw error;
    });
    if (!page) return;
    // An empty page does not prove that the reader is bound to an entity yet.
    if (page.created || (needsFirstRecheck && page.entries.length > 0)) {
      needsFirstRecheck = false;
      await authorisation.checkAnew();
    }
    for (const entry of page.entries) {
      await authorisation.check();
      yield entry;
    }
    after = page.entries.at(-1)?.id ?? after;
    cursor = page.cursor;
    if (!beforeWait) source = { ...source, session: undefined };
  }
}
