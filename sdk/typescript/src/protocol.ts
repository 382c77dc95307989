// The syntax of the state protocol (docs/internals/state-protocol.md), and its transport.
import { readFileSync } from 'node:fs';
import { Agent, request as httpRequest, type IncomingHttpHeaders } from 'node:http';
import { IDLE_TIMEOUT_MS, post } from './connections.js';
import { CalleeError, FunkError, PlatformError } from './error.js';

const MAX_BATCH_BYTES = 2 << 20;
const MAX_BATCH_OPERATIONS = 4096;
const MAX_NAME_BYTES = 128;
/** Common servers accept a response header of 4 KiB. */
const MAX_HEADER_BYTES = 4000;

export type Method = 'GET' | 'PUT' | 'POST' | 'DELETE';
export type Stored = string | Uint8Array;
export type Body = { text?: string; base64?: string };
/** `turn` numbers the outcomes of a job's steps and waits. */
export type Reply = Body & { status: number; turn?: number | undefined };

// An agent of our own, because the global one may lead to HTTP_PROXY. It has no limit on sockets: calls that wait for a lock must
// not block the lock's holder.
const agent = new Agent({ keepAlive: true, timeout: IDLE_TIMEOUT_MS });

export interface RequestOptions {
  body?: string;
  headers?: Record<string, string>;
  signal?: AbortSignal | undefined;
  /** Gets the headers of a success before its body has arrived. */
  onHead?: (headers: IncomingHttpHeaders) => void;
}

function locate(url: string): { port: string; path: string } {
  const [, port, path] = /^http:\/\/127\.0\.0\.1:(\d+)(\/[0-9a-f]{32}[/?][!-~]*)$/.exec(url) ?? [];
  if (!port || !path) throw new FunkError(500, 'the state URL is not from a funk proxy; let only the proxy reach this program');
  return { port, path };
}

export function request(method: Method, url: string, { body = '', onHead, ...options }: RequestOptions = {}): Promise<{ text: string; headers: IncomingHttpHeaders }> {
  return new Promise((resolve, reject) => {
    const { port, path } = locate(url);
    const call = httpRequest({ ...options, host: '127.0.0.1', port, path, method, agent }, (response) => {
      const { statusCode = 500, headers } = response;
      const failure = () => (headers['funk-handled'] ? new CalleeError(statusCode, text, headers['content-type'] === 'application/json') : new PlatformError(statusCode, text));
      if (statusCode < 300) onHead?.(headers);
      let text = '';
      response.setEncoding('utf8').on('error', reject);
      response.on('data', (chunk: string) => (text += chunk));
      response.on('end', () => (statusCode >= 300 ? reject(failure()) : resolve({ text, headers })));
    });
    call.on('error', reject).end(body);
  });
}

/** The URL for what belongs to no request. Each start of the proxy writes a new one. */
export async function secretUrl(): Promise<string> {
  const file = process.env['FUNK_STATE_URL_FILE'];
  if (!file) throw new FunkError(500, 'FUNK_STATE_URL_FILE is not set; use "funk dev", or give the proxy and the program the same path in it');
  // An asynchronous read takes four turns of the event loop. While thousands of sockets close, the proxy would give up waiting for a save.
  return readFileSync(file, 'utf8');
}

/** The parameters that name an entity. */
export function address(kind: string, key: string): string {
  return `key=${escape(key)}&kind=${escape(kind)}`;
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

export function isSame(value: Stored, other: Stored | null | undefined): boolean {
  if (other === null || other === undefined) return false;
  return typeof value === 'string' && typeof other === 'string' ? value === other : Buffer.from(value).equals(Buffer.from(other));
}

export function bodyOf({ text, base64 = '' }: Body): Stored {
  return text ?? Buffer.from(base64, 'base64');
}

/** Sends a batch, and returns the reply to its last operation. `step` is the id of the step to whose try the batch belongs. */
export type SendBatch = (url: string, body: string, step?: string) => Promise<Reply>;

const lastReply = (text: string): Reply => (JSON.parse(text) as Reply[]).at(-1) ?? { status: 204 };

const sendBatch: SendBatch = async (url, body, step) => lastReply((await request('POST', `${url}/batch`, { body, headers: step ? { 'funk-step': step } : undefined })).text);

/** Quicker, but instrumentation of node:http does not see it. */
export const sendStep: SendBatch = async (url, body, step) => {
  const { port, path } = locate(`${url}/batch`);
  const { status, text } = await post(port, path, body, step);
  if (status >= 300) throw new PlatformError(status, text);
  return lastReply(text);
};

/** Runs the operations in as few batches as possible. Returns the reply to the last one. */
export async function run(url: string, operations: string[], sendLast = sendBatch, step?: string): Promise<Reply> {
  let batch: string[] = [];
  let size = 1;
  for (const next of operations) {
    const added = Buffer.byteLength(next) + 1;
    if (size + added > MAX_BATCH_BYTES || batch.length === MAX_BATCH_OPERATIONS) {
      await sendBatch(url, `[${batch.join()}]`, step);
      [batch, size] = [[], 1];
    }
    batch.push(next);
    size += added;
  }
  return sendLast(url, `[${batch.join()}]`, step);
}

/** Commits a transaction outside a request with its last batch. `next` has the parameters of another to begin. */
export async function submit(url: string, body: string, onHead: RequestOptions['onHead'], next?: string): Promise<Reply> {
  const reply = JSON.parse((await request('POST', `${url}/submit${next ? `?${next}` : ''}`, { body, onHead })).text) as Reply;
  if (reply.status >= 300) throw new PlatformError(reply.status, reply.text ?? '');
  return reply;
}

/** Stops the code that awaits it. Each is a new one, so that the garbage collector can free that code. */
export const never = (): Promise<never> => new Promise(() => {});

/** The value of `funk-changes`, if the operations fit. */
export function changesHeader(operations: string[]): string | undefined {
  const batch = `[${operations.join()}]`;
  if (batch.length > MAX_HEADER_BYTES) return undefined;
  const ascii = batch.replace(/[^ -~]/g, (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, '0')}`);
  return ascii.length > MAX_HEADER_BYTES ? undefined : ascii;
}

/** The proxy does not decode names, so `/` or `?` in one would select another operation. */
const isName = (name: string) => typeof name === 'string' && /^[!-~]+$/.test(name) && !/[/?]/.test(name);

/** Whether the proxy would accept it for a new step. */
export const isValidName = (name: string): boolean => isName(name) && name.length <= MAX_NAME_BYTES;

export function checkName(name: string): string {
  if (isName(name)) return name;
  throw new TypeError(`the name ${JSON.stringify(name)} must be visible ASCII without "/" and "?"; try encodeURIComponent`);
}

/** Checks the name of a timer, job or signal that is being set. */
export function checkNewName(name: string): string {
  if (checkName(name).length <= MAX_NAME_BYTES) return name;
  throw new PlatformError(413, `a name has at most ${MAX_NAME_BYTES} characters, but "${name.slice(0, 40)}..." has ${name.length}`);
}

/** Encodes a key or an item. A missing one must not become "undefined". */
export function escape(key: string): string {
  if (typeof key !== 'string') throw new TypeError(`a key or an item must be a string, not ${typeof key}`);
  return encodeURIComponent(key);
}

/** The name by which a program knows a job. That of a run is the name of its handler. */
export const plainName = (job: string): string => job.replace(/:run-[0-9a-f]{32}$/, '');

export function query(parameters: Record<string, string | number | boolean | undefined>): string {
  const given = Object.entries(parameters).filter(([, value]) => value !== undefined);
  return given.map(([name, value]) => `${name}=${encodeURIComponent(String(value))}`).join('&');
}
