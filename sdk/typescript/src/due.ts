// Tells the pending steps and waits of an attempt when to ask again, while other steps keep it running (rule W8).
import { setTimeout as sleep } from 'node:timers/promises';
import { request } from './protocol.js';

/** How often they ask after a request for the due ones has failed. */
const POLL_INTERVAL_MS = 100;
/** Precedes the name of a wait. No step has it in its name. */
export const WAIT = ' ';

export class Due {
  /** The proxy may name one before its reply 205 has arrived. */
  readonly #names = new Set<string>();
  /** The open waits, each after `WAIT`. The proxy does not say which of them is due, so all ask again. */
  readonly waits = new Set<string>();
  #watcher: AbortController | undefined;
  #hasFailed = false;

  constructor(
    private readonly url: string,
    /** The names of all that are pending. */
    private readonly pending: () => string[],
    private readonly onChange: () => void,
  ) {}

  has(name: string): boolean {
    return this.#names.has(name);
  }

  /** Call it before each request that may be answered with 205. */
  forget(name: string): void {
    this.#names.delete(name);
  }

  /** Keeps one request in flight, until all that are pending are due. */
  async watch(): Promise<void> {
    if (this.#watcher) return;
    const { signal } = (this.#watcher = new AbortController());
    while (!signal.aborted && this.pending().some((name) => !this.has(name))) {
      for (const name of await this.#next(signal)) this.#names.add(name);
      this.onChange();
    }
    this.#watcher = undefined;
  }

  stop(): void {
    this.#watcher?.abort();
  }

  async #next(signal: AbortSignal): Promise<string[]> {
    if (this.#hasFailed) return sleep(POLL_INTERVAL_MS, undefined, { ref: false }).then(this.pending);
    try {
      const { wait, steps } = JSON.parse((await request('GET', `${this.url}/due`, { signal })).text) as { wait: boolean; steps: string[] };
      return wait ? [...this.waits, ...steps] : steps;
    } catch {
      // Names may be lost. If the attempt cannot continue, its next request says why.
      this.#hasFailed = true;
      return [];
    }
  }
}
