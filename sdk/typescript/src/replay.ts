// The outcomes of a job's earlier attempts, which spare it a request for each stored step and wait.
import { request, type Reply } from './protocol.js';

type Pairs = [item: string, value: string][];
type Outcome = Omit<Reply, 'status'>;

export class Replay {
  readonly #rows = new Map<string, Outcome>();
  /** The proxy does not learn what is replayed, so it can neither reject a second use of a name, nor count the events. */
  readonly #used = new Set<string>();
  readonly #eventCounts = new Map<string, number>();

  async load(url: string): Promise<void> {
    for (let hasMore = true; hasMore; ) {
      const page = JSON.parse((await request('POST', `${url}/replay`)).text) as { text: Pairs; base64: Pairs; turns?: Record<string, number>; more: boolean };
      for (const [item, text] of page.text) this.#rows.set(item, { text, turn: page.turns?.[item] });
      for (const [item, base64] of page.base64) this.#rows.set(item, { base64, turn: page.turns?.[item] });
      hasMore = page.more;
    }
  }

  result(step: string): Outcome | undefined {
    return this.#used.has(step) ? undefined : this.#rows.get(`step/${step}`);
  }

  /** The reply that the proxy would give. */
  wait(resource: string, name: string): Reply | undefined {
    if (resource === 'races') return undefined;
    const [source, wait] = resource === 'events' ? ['event', `${name} ${this.eventCount(name)}`] : ['signal', name];
    const value = resource === 'sleeps' ? undefined : this.#rows.get(`${source}/${wait}`);
    if (value) return { status: 200, ...value };
    const timeout = this.#rows.get(`wait/${wait}`);
    return timeout && { status: 204, turn: timeout.turn };
  }

  eventCount(name: string): number {
    return this.#eventCounts.get(name) ?? 0;
  }

  /** The error of an operation whose name has been used. */
  misuse(resource: string, name: string): Error | undefined {
    if (resource === 'events' || !this.#used.has(name)) return undefined;
    return new TypeError(`the job uses the name "${name}" twice; give each step, wait and sleep its own, with the number of its round in a loop`);
  }

  noteEnded(resource: string, name: string): void {
    if (resource === 'events') this.#eventCounts.set(name, this.eventCount(name) + 1);
    // A race that a step has failed may run again.
    else if (resource !== 'races') this.#used.add(name);
  }
}
