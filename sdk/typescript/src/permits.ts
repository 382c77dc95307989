// Lets a job that needs no marks begin a step without a request (rule W18).
import { createHash } from 'node:crypto';

/** The job may have been cancelled since the proxy has given the permit. */
const MAX_AGE_MS = 100;

/** The proxy derives the same id from the same prefix. */
function stepId(prefix: string, name: string): string {
  const length: number[] = [];
  let rest = Buffer.byteLength(name);
  for (; rest >= 0x80; rest >>= 7) length.push(0x80 | (rest & 0x7f));
  return createHash('sha256').update(prefix, 'hex').update(Uint8Array.of(...length, rest)).update(name).digest('hex').slice(0, 32);
}

export class Permits {
  #permit: { prefix: string; expiresMs: number } | undefined;
  /** The steps and waits that this attempt has called. Only the proxy knows what a second call yields. */
  readonly #names = new Set<string>();

  /** `prefix` is the proxy's reply to the result of a step. */
  grant(prefix: string): void {
    this.#permit = { prefix, expiresMs: performance.now() + MAX_AGE_MS };
  }

  drop(): void {
    this.#permit = undefined;
  }

  /** Call it for each step and wait. Returns the id of a step of this name, if the permit covers that. */
  take(name: string): string | undefined {
    const permit = this.#names.has(name) ? undefined : this.#permit;
    this.#names.add(name);
    this.drop();
    return permit && performance.now() < permit.expiresMs ? stepId(permit.prefix, name) : undefined;
  }
}
