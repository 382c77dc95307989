// Transactions outside any request. Those of one entity take turns, and share commits.
import type { IncomingHttpHeaders } from 'node:http';
import { setImmediate as nextTurn } from 'node:timers/promises';
import { running } from './calls.js';
import { DEFAULT_KIND, type Definition } from './definition.js';
import { Entity } from './entity.js';
import { PlatformError } from './error.js';
import { reportIfIgnored } from './ignored.js';
import { keyText, type Key } from './keys.js';
import { isMergeable, Merger } from './merger.js';
import { address, query, request, secretUrl, submit, type Reply } from './protocol.js';
import { Session } from './session.js';

/** The proxy's default `--lock-timeout`, after which a transaction can no longer commit. */
const MAX_TURN_MS = 30_000;
/** Keeps a fast sender from taking all memory. */
const MAX_WAITING = 16_384;
/** From this length of a queue, transactions that only write are merged. */
const MIN_BACKLOG = 16;

/** The options of a transaction outside a request. */
export interface TransactionOptions {
  /** Fail with 412 if the key has changed its owner since this epoch. */
  epoch?: string | undefined;
  /**
   * Let reads return what the transactions before have written, although it is not durable yet. Many updates of one value then share commits.
   *
   * Use it only if `work` passes what it reads to nothing but the entity, its result and `afterCommit`.
   */
  pipelined?: boolean | undefined;
}

/** The proxy's response to the beginning of a transaction. With `merger` it is that of an earlier one, which this one may join. */
type Begun = { headers: IncomingHttpHeaders; merger?: Merger };

/** The place of one transaction in its queue. */
interface Turn {
  /** The parameters that begin it. */
  parameters: string;
  /** Gets what the transaction before has prepared, if anything. */
  start(begun?: Begun): void;
  /** Its kind, if it has one. A value without terms must not be merged with the terms of another. */
  definition: unknown;
  session?: Session;
}

/** The transactions of one entity. */
class Queue {
  /** The first is running, and the others wait. */
  readonly #turns: Turn[] = [];
  /** Settles when all submitted transactions have their outcomes. */
  #submitted: Promise<unknown> = Promise.resolve();
  /** Settles when all merged transactions have their outcomes. No later one may begin before. */
  merged: Promise<unknown> | undefined;
  /** How many transactions have not returned. */
  size = 0;

  enter(turn: Turn): void {
    const current = this.#turns[0]?.session;
    // A nested transaction would wait for the one that awaits it.
    const isNested = current?.isClosed === false && current === running.getStore();
    if (isNested || this.#turns.push(turn) === 1) turn.start();
  }

  /** Returns whether it was this transaction's turn. */
  leave(turn: Turn, next?: Begun): boolean {
    if (this.#turns[0] !== turn) return false;
    this.#turns.shift();
    this.#turns[0]?.start(next);
    return true;
  }

  /** Commits, and starts the next transaction as soon as this one has its place in the order. */
  async submit(turn: Turn, url: string, body: string): Promise<Reply> {
    const next = this.#turns[0] === turn ? this.#turns[1] : undefined;
    let earlier: Promise<unknown> | undefined;
    const onHead = (headers: IncomingHttpHeaders) => {
      earlier = this.#submitted;
      this.#submitted = outcome.catch(() => {});
      const isHandedOver = this.leave(turn, headers.location ? { headers } : undefined);
      if (headers.location && !isHandedOver) request('POST', `${headers.location}/rollback`).catch(() => {});
    };
    // The outcomes arrive on different connections, but the callbacks of `afterCommit` must run in order.
    const outcome = submit(url, body, onHead, next?.parameters).finally(() => earlier);
    return outcome;
  }

  /** Starts the next transaction at once, and commits these changes together with those that follow in this turn of the event loop. */
  merge(turn: Turn, { headers, merger }: Begun, writes: string[], makeMerger: () => Merger): Promise<Reply> | undefined {
    const isNextAlike = this.#turns[1]?.parameters === turn.parameters && this.#turns[1].definition === turn.definition;
    const isWorthwhile = merger ? merger.isOpen : isNextAlike && this.#turns.length >= MIN_BACKLOG;
    if (this.#turns[0] !== turn || !isWorthwhile || !isMergeable(writes)) return undefined;
    if (!merger) {
      const created = (merger = makeMerger());
      this.merged = Promise.all([this.#submitted, nextTurn()]).then(() => created.flush());
    }
    const outcome = merger.add(writes);
    this.leave(turn, isNextAlike ? { headers, merger } : undefined);
    return outcome.then(() => ({ status: 204 }));
  }
}

const queues = new Map<string, Queue>();

async function begin(parameters: string): Promise<IncomingHttpHeaders> {
  return (await request('POST', `${await secretUrl()}?${parameters}`)).headers;
}

/** `again` has the parameters of another transaction in the same epoch. */
function openSession(queue: Queue, turn: Turn, begun: Begun, again: string): Session {
  const session = new Session(begun.headers.location ?? '', 'outside');
  session.onEnd = () => queue.leave(turn);
  session.cursor = begun.headers['funk-cursor']?.toString();
  session.submit = (url, body) => queue.submit(turn, url, body);
  session.merge = (writes) => queue.merge(turn, begun, writes, () => new Merger(session.url, again, begin));
  if (begun.merger) {
    session.begin = async () => {
      await queue.merged;
      const headers = await begin(again);
      session.url = headers.location ?? '';
      session.cursor = headers['funk-cursor']?.toString();
    };
  }
  // Slow work is not merged: a proxy that shuts down waits only for the transactions that it knows.
  setImmediate(() => session.isClosed || session.ready().catch(() => {}));
  return session;
}

async function run<T, R>(kind: string, id: Key, work: (entity: Entity<T>) => R | Promise<R>, { epoch, pipelined }: TransactionOptions, definition?: Definition<T>): Promise<R> {
  const key = definition?.checkKey(id) ?? keyText(id);
  const name = address(kind, key);
  const parametersFor = (epoch?: string) => `${name}&${query({ epoch, pipelined: pipelined || undefined })}`;
  const turn: Turn = { parameters: parametersFor(epoch), definition, start() {} };
  const queue = queues.get(name) ?? new Queue();
  if (queue.size > MAX_WAITING) throw new PlatformError(503, `${MAX_WAITING} transactions are waiting for this entity; begin them more slowly`);
  queues.set(name, queue);
  queue.size++;
  const prepared = await new Promise<Begun | undefined>((start) => queue.enter(Object.assign(turn, { start })));
  const leave = () => queue.leave(turn);
  const timer = setTimeout(leave, MAX_TURN_MS).unref();
  try {
    if (!prepared) await queue.merged;
    const begun = prepared ?? { headers: await begin(turn.parameters) };
    const origin = { kind, key, epoch: String(begun.headers['funk-epoch']) };
    const session = (turn.session = openSession(queue, turn, begun, parametersFor(origin.epoch)));
    const result = await running.run(session, work, new Entity(session, origin, definition));
    await (session.isClosed ? session.ended : session.end('commit'));
    return result;
  } catch (error) {
    await turn.session?.abort();
    throw error;
  } finally {
    clearTimeout(timer);
    leave();
    if (--queue.size === 0) queues.delete(name);
  }
}

export function transactionOf<T, R>(definition: Definition<T>, key: Key, work: (entity: Entity<T>) => R | Promise<R>, options: TransactionOptions = {}): Promise<R> {
  return reportIfIgnored(run(definition.name, key, work, options, definition));
}

/**
 * Runs one transaction outside a request, and returns once it is durable. If `work` throws, nothing changes. The transactions that this
 * process begins for one entity run in that order, and share commits.
 *
 * Fails with status 421 if another node owns the key, 412 if the key has changed its owner since `epoch`, and 503 while it moves.
 */
export function transaction<T, R>(
  key: Key,
  work: (entity: Entity<T>) => R | Promise<R>,
  { kind = DEFAULT_KIND, ...options }: TransactionOptions & { kind?: string } = {},
): Promise<R> {
  return reportIfIgnored(run(kind, key, work, options));
}
