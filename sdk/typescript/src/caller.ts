// Tells a client's request from what the proxy itself posts, whichever route it has reached.
import { FunkError } from './error.js';

/** What the proxy posts to `--timer`, `--inbox` and `--job`. */
export type Posted = 'timer' | 'message' | 'job';

/** The handlers turn this into a response with its status. */
export class WrongCaller extends FunkError {
  constructor(expected: Posted) {
    super(403, `this handler accepts only a ${expected} that the proxy posts`);
  }
}

export function callerOf(header: (name: string) => string | undefined): string {
  // A proxy before 0.1.2 sets no funk-caller, and passes on a client's. But every proxy adds itself to the Via of clients alone.
  const hops = header('via')?.split(',') ?? [];
  if (hops.some((hop) => hop.trim().split(' ')[1] === 'funk')) return 'client';
  return header('funk-caller') ?? ['timer', 'job'].find((name) => header(`funk-${name}`) !== undefined) ?? 'message';
}
