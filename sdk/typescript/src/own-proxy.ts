// Tells the requests of the program's own proxy from those of anyone else who reaches its port. The peer's address cannot show that alone:
// some servers hide it, and a reverse proxy on this machine has a local one. So the proxy sends a token.
import { createHash, timingSafeEqual } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { get } from 'node:http';
import { FunkError } from './error.js';

const TOKEN = /^http:\/\/127\.0\.0\.1:(\d{1,5})\/([0-9a-f]{64})$/;
const LOOPBACK = /^(::1$|(::ffff:)?127\.)/;
/** A forged token may name a port that never responds. */
const CONFIRM_TIMEOUT_MS = 5000;

const REMOTE = 'only a proxy on this machine may send this request; give it --upstream http://127.0.0.1:PORT, or a Unix socket';
const NO_TOKEN = 'only "funk proxy" 0.2.0 or later may send this request; upgrade the proxy before the program';
const FOREIGN = "this request is not from the program's own proxy; if FUNK_STATE_URL_FILE is set, give the proxy the same file";

/** The handlers turn this into a response with its status. */
export class ForeignRequest extends FunkError {
  constructor(reason: string) {
    super(403, reason);
  }
}

/** The connection of a request, where the server shows it. A Unix socket has no addresses. */
export type Peer = { remoteAddress?: string | undefined; localAddress?: string | undefined } | null | undefined;

/** The token that has passed last. Each start of the proxy has a new one. */
let known: Buffer | undefined;

const isEqual = (a: Buffer, b: Buffer) => a.length === b.length && timingSafeEqual(a, b);

export function requireLocal(peer: Peer): void {
  const address = peer?.remoteAddress;
  if (address && !LOOPBACK.test(address) && address !== peer.localAddress) throw new ForeignRequest(REMOTE);
}

function digestOfFile(): string | undefined {
  try {
    return createHash('sha256').update(readFileSync(process.env['FUNK_STATE_URL_FILE'] ?? '')).digest('hex');
  } catch {
    return undefined;
  }
}

/** Checks a token without a request. Returns false if that takes one, because the program has no file of the proxy. */
export function checkTokenByFile(token = ''): boolean {
  if (known && isEqual(Buffer.from(token), known)) return true;
  const expected = digestOfFile();
  if (expected === undefined) return false;
  if (!isEqual(Buffer.from(parse(token).digest), Buffer.from(expected))) throw new ForeignRequest(FOREIGN);
  known = Buffer.from(token);
  return true;
}

function parse(token: string): { port: string; digest: string } {
  const [, port, digest] = TOKEN.exec(token) ?? [];
  if (!port || !digest) throw new ForeignRequest(token ? FOREIGN : NO_TOKEN);
  return { port, digest };
}

async function confirm(token: string): Promise<void> {
  const { port, digest } = parse(token);
  const isOwn = await new Promise((resolve, reject) => {
    // Not the global agent, which may lead to HTTP_PROXY.
    get({ host: '127.0.0.1', port, path: `/${digest}`, agent: false, signal: AbortSignal.timeout(CONFIRM_TIMEOUT_MS) }, (response) => {
      resolve(response.headers['funk-token'] === 'valid');
      response.destroy();
    }).on('error', reject);
  }).catch(() => false);
  if (!isOwn) throw new ForeignRequest(FOREIGN);
  known = Buffer.from(token);
}

/** Fails unless a request is from the program's own proxy. Returns a promise only if it has to ask that proxy. */
export function requireOwnProxy(peer: Peer, token = ''): Promise<void> | undefined {
  requireLocal(peer);
  return checkTokenByFile(token) ? undefined : confirm(token);
}
