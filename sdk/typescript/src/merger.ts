// Commits the changes of many transactions of one entity as one, which saves a round trip for each.
//
// They have read nothing, so their changes are valid whatever becomes of the others.
import type { IncomingHttpHeaders } from 'node:http';
import { PlatformError } from './error.js';
import { request, submit } from './protocol.js';

/** Far below the limits of a transaction, so that valid ones rarely fail together. */
const MAX_OPERATIONS = 512;
const MAX_CHARACTERS = 128 << 10;
/** How long the last transaction stays open, without a lock. The next of the queue begins meanwhile. */
const LINGER_MS = 100;

/** Changes of the value, the terms and the collections. Others, such as the entity's deletion, need a commit of their own. */
const MERGEABLE = /^\{"method":"(PUT","path":""|\w+","path":"\/(maps|indexes)\/|POST","path":"\/logs\/|DELETE","path":"\/logs\/[^"]*\?)/;

const fits = (operations: number, characters: number) => operations <= MAX_OPERATIONS && characters <= MAX_CHARACTERS;
const charactersOf = (writes: string[]) => writes.reduce((sum, { length }) => sum + length, 0);

export const isMergeable = (writes: string[]): boolean => fits(writes.length, charactersOf(writes)) && writes.every((write) => MERGEABLE.test(write));

interface Member {
  writes: string[];
  resolve(): void;
  reject(error: unknown): void;
}

/** Consecutive transactions with one epoch. */
export class Merger {
  /** Whether transactions can still be added. */
  isOpen = true;
  readonly #groups: { members: Member[]; operations: number; characters: number }[] = [];

  constructor(
    /** The URL of a transaction that has begun, and is not used yet. */
    private unused: string | undefined,
    /** The parameters that begin another. */
    private readonly parameters: string,
    private readonly begin: (parameters: string) => Promise<IncomingHttpHeaders>,
  ) {}

  /** Settles with the outcome of these changes. */
  add(writes: string[]): Promise<void> {
    const characters = charactersOf(writes);
    let group = this.#groups.at(-1);
    if (!group || !fits(group.operations + writes.length, group.characters + characters)) {
      group = { members: [], operations: 0, characters: 0 };
      this.#groups.push(group);
    }
    group.operations += writes.length;
    group.characters += characters;
    return new Promise((resolve, reject) => group.members.push({ writes, resolve, reject }));
  }

  /** Commits all that was added, in order. It never rejects. */
  async flush(): Promise<void> {
    this.isOpen = false;
    for (let group; (group = this.#groups.shift()); ) await this.#commit(group.members);
    if (this.unused) setTimeout(() => request('POST', `${this.unused}/rollback`).catch(() => {}), LINGER_MS).unref();
  }

  async #commit(members: Member[]): Promise<void> {
    let url = this.unused;
    this.unused = undefined;
    let isAccepted = false;
    const onHead = ({ location }: IncomingHttpHeaders) => {
      isAccepted = true;
      this.unused = location;
    };
    try {
      url ??= (await this.begin(this.parameters)).location ?? '';
      // A transaction stays open, so that a proxy that shuts down keeps waiting while this process is busy.
      await submit(url, `[${members.flatMap(({ writes }) => writes).join()}]`, onHead, this.parameters);
      for (const member of members) member.resolve();
    } catch (error) {
      if (url) await request('POST', `${url}/rollback`).catch(() => {});
      // One invalid transaction must not fail the others. But changes that may have been stored must not be sent again.
      const isInvalid = error instanceof PlatformError && ([400, 413].includes(error.status) || (!isAccepted && [500, 507].includes(error.status)));
      if (!url || !isInvalid || members.length === 1) return members.forEach((member) => member.reject(error));
      const half = members.length >> 1;
      await this.#commit(members.slice(0, half));
      await this.#commit(members.slice(half));
    }
  }
}
