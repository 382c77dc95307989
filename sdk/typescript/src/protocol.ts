// The syntax of the state protocol (docs/building/state-protocol.md), and its transport.
import { Agent, request } from 'node:http';
import { FunkError } from './error.js';

const MAX_BATCH_BYTES = 2 << 20;
const MAX_BATCH_OPERATIONS = 4096;
/** Common servers accept a response header of 4 KiB. */
const MAX_HEADER_BYTES = 4000;

export type Method = 'GET' | 'PUT' | 'POST' | 'DELETE';
export type Stored = string | Uint8Array;
export type Body = { text?: string; base64?: string };
type Reply = Body & { status: number };

// An agent of our own, because the global one may lead to HTTP_PROXY. It has no limit on sockets: calls that wait for a lock must
// not block the lock's holder.
const agent = new Agent({ keepAlive: true });

export function post(url: string, body = ''): Promise<{ text: string; location: string; epoch: string }> {
  return new Promise((resolve, reject) => {
    const [, port, path] = /^http:\/\/127\.0\.0\.1:(\d+)(\/[0-9a-f]{32}[/?].*)$/.exec(url) ?? [];
    if (!path) throw new FunkError(500, 'the state URL is not from a funk proxy; let only the proxy reach this program');
    const call = request({ host: '127.0.0.1', port, path, method: 'POST', agent }, (response) => {
      const { statusCode = 500, headers } = response;
      let text = '';
      response.setEncoding('utf8').on('error', reject);
      response.on('data', (chunk: string) => (text += chunk));
      response.on('end', () => {
        if (statusCode >= 300) reject(new FunkError(statusCode, text));
        else resolve({ text, location: headers.location ?? '', epoch: String(headers['funk-epoch']) });
      });
    });
    call.on('error', reject).end(body);
  });
}

/** One element of a batch, as JSON. */
export function operation(method: Method, path: string, body?: Stored): string {
  if (body === undefined || typeof body === 'string') {
    const encoded = JSON.stringify({ method, path, text: body });
    // Escapes can make a valid row too large for a batch.
    if (body === undefined || encoded.length < MAX_BATCH_BYTES / 4) return encoded;
  }
  return JSON.stringify({ method, path, base64: Buffer.from(body).toString('base64') });
}

export function bodyOf({ text, base64 = '' }: Body): Stored {
  return text ?? Buffer.from(base64, 'base64');
}

/** Runs the operations in as few batches as possible. Returns what the last one has read, or `null` if it has found nothing. */
export async function run(url: string, operations: string[]): Promise<Stored | null> {
  let batch: string[] = [];
  let size = 1;
  const send = () => post(`${url}/batch`, `[${batch.join()}]`);
  for (const next of operations) {
    const added = Buffer.byteLength(next) + 1;
    if (size + added > MAX_BATCH_BYTES || batch.length === MAX_BATCH_OPERATIONS) {
      await send();
      [batch, size] = [[], 1];
    }
    batch.push(next);
    size += added;
  }
  const last = (JSON.parse((await send()).text) as Reply[]).at(-1);
  return last?.status === 200 ? bodyOf(last) : null;
}

/** The value of `funk-changes`, if the operations fit. */
export function changesHeader(operations: string[]): string | undefined {
  const batch = `[${operations.join()}]`;
  if (batch.length > MAX_HEADER_BYTES) return undefined;
  const ascii = batch.replace(/[^ -~]/g, (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, '0')}`);
  return ascii.length > MAX_HEADER_BYTES ? undefined : ascii;
}

/** The proxy does not decode names, so `/` or `?` in one would select another operation. */
export function checkName(name: string): string {
  if (typeof name === 'string' && /^[!-~]+$/.test(name) && !/[/?]/.test(name)) return name;
  throw new TypeError(`the name ${JSON.stringify(name)} must be visible ASCII without "/" and "?"; try encodeURIComponent`);
}

/** Encodes a key or an item. A missing one must not become "undefined". */
export function escape(key: string): string {
  if (typeof key !== 'string') throw new TypeError(`a key or an item must be a string, not ${typeof key}`);
  return encodeURIComponent(key);
}

export function query(parameters: Record<string, string | number | boolean | undefined>): string {
  const given = Object.entries(parameters).filter(([, value]) => value !== undefined);
  return given.map(([name, value]) => `${name}=${encodeURIComponent(String(value))}`).join('&');
}
