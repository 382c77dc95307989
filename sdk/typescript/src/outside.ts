// Transactions outside any request. Those of one entity take turns.
import { running } from './calls.js';
import { DEFAULT_KIND, type Definition } from './definition.js';
import { Entity } from './entity.js';
import { FunkError } from './error.js';
import { logIfIgnored } from './ignored.js';
import { address, query, request, requireV2, secretUrl } from './protocol.js';
import { Session } from './session.js';

/** The proxy's default `--lock-timeout`, after which a transaction can no longer commit. */
const MAX_TURN_MS = 30_000;
/** Keeps a fast sender from taking all memory. */
const MAX_WAITING = 4096;

export interface TransactionOptions {
  /** Fail with 412 if the key has changed its owner since this epoch. */
  epoch?: string | undefined;
}

/** For each entity that has transactions: the end of the last turn, how many have not ended, and the session whose turn it is. */
const queues = new Map<string, { last: Promise<void>; length: number; session?: Session }>();

/** Waits for the transactions that were begun before. The result ends the turn. */
async function takeTurn(name: string): Promise<() => void> {
  const queue = queues.get(name) ?? { last: Promise.resolve(), length: 0 };
  // A nested transaction would wait for the one that awaits it.
  if (queue.session?.isClosed === false && queue.session === running.getStore()) return () => {};
  if (queue.length > MAX_WAITING) throw new FunkError(503, `${MAX_WAITING} transactions are waiting for this entity; begin them more slowly`);
  const previous = queue.last;
  let end = () => {};
  queue.last = new Promise<void>((resolve) => (end = resolve)).then(() => void (--queue.length === 0 && queues.delete(name)));
  queue.length++;
  queues.set(name, queue);
  await previous;
  const timer = setTimeout(end, MAX_TURN_MS).unref();
  return () => {
    clearTimeout(timer);
    end();
  };
}

async function run<T, R>(kind: string, key: string, work: (entity: Entity<T>) => R | Promise<R>, epoch?: string, definition?: Definition<T>): Promise<R> {
  const name = address(kind, key);
  const endTurn = await takeTurn(name);
  let session: Session | undefined;
  try {
    const secret = await secretUrl();
    if (kind !== DEFAULT_KIND) requireV2(secret, 'kinds');
    const { headers } = await request('POST', `${secret}?${name}&${query({ epoch })}`);
    session = new Session(headers.location ?? '', 'outside');
    session.onEnd = endTurn;
    const queue = queues.get(name);
    if (queue && queue.session?.isClosed !== false) queue.session = session;
    const result = await running.run(session, work, new Entity(session, { kind, key, epoch: String(headers['funk-epoch']) }, definition));
    await (session.isClosed ? session.ended : session.end('commit'));
    return result;
  } catch (error) {
    await session?.abort();
    throw error;
  } finally {
    endTurn();
  }
}

export function transactionOf<T, R>(definition: Definition<T>, key: string, work: (entity: Entity<T>) => R | Promise<R>, { epoch }: TransactionOptions = {}): Promise<R> {
  return logIfIgnored(run(definition.name, key, work, epoch, definition));
}

/**
 * Runs one transaction outside a request, and returns once it is durable. If `work` throws, nothing changes. The transactions that this
 * process begins for one entity run in that order.
 *
 * Fails with status 421 if another node owns the key, 412 if the key has changed its owner since `epoch`, and 503 while it moves.
 */
export function transaction<T, R>(
  key: string,
  work: (entity: Entity<T>) => R | Promise<R>,
  { epoch, kind = DEFAULT_KIND }: TransactionOptions & { kind?: string } = {},
): Promise<R> {
  return logIfIgnored(run(kind, key, work, epoch));
}
