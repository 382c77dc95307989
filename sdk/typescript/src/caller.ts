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

/** The proxy removes `funk-caller` from clients' requests, and sets it again only on those with an entity. */
export const callerOf = (header: (name: string) => string | undefined): string => header('funk-caller') ?? 'client';
