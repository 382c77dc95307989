// HTTP/1.1 for the steps of jobs, each of which sends two batches. The proxy gives their responses a length, so this needs little of what
// makes the client of node:http slow.
import { connect, type Socket } from 'node:net';

const MAX_IDLE_CONNECTIONS = 256;
/** Shorter than the proxy's, which could otherwise close a connection just as it is reused. */
export const IDLE_TIMEOUT_MS = 60_000;
const MAX_HEAD_BYTES = 16 << 10;
const HEAD_END = '\r\n\r\n';

interface Response {
  status: number;
  text: string;
}

interface Head {
  status: number;
  /** Where the body begins and ends. */
  start: number;
  end: number;
  isReusable: boolean;
}

/** The newest last. The others have no limit: calls that wait for a lock must not block the lock's holder. */
let idle: Connection[] = [];

/** `undefined` while it is incomplete. */
function parseHead(received: Buffer): Head | undefined {
  const at = received.indexOf(HEAD_END);
  if (at < 0 && received.length <= MAX_HEAD_BYTES) return undefined;
  const head = received.toString('latin1', 0, at);
  const [, status, length] = /^HTTP\/1\.1 (\d{3}).*?\r\ncontent-length: (\d+)/is.exec(head) ?? [];
  if (!length) throw new Error('the response of the proxy is malformed');
  const start = at + HEAD_END.length;
  // After an error the proxy may not have read the whole request.
  return { status: Number(status), start, end: start + Number(length), isReusable: status === '200' && !/\r\nconnection: close/i.test(head) };
}

class Connection {
  readonly #socket: Socket;
  #exchange: { resolve(response: Response): void; reject(error: unknown): void; chunks: Buffer[]; bytes: number; head?: Head | undefined } | undefined;

  constructor(readonly port: string) {
    // As node:http reports it.
    const hangUp = () => this.#close(Object.assign(new Error('socket hang up'), { code: 'ECONNRESET' }));
    this.#socket = connect({ host: '127.0.0.1', port: Number(port), noDelay: true });
    this.#socket.on('error', (error) => this.#close(error)).on('end', hangUp).on('close', hangUp);
    this.#socket.setTimeout(IDLE_TIMEOUT_MS).on('timeout', () => this.#exchange ?? this.#close());
    this.#socket.on('data', (chunk: Buffer) => {
      try {
        this.#receive(chunk);
      } catch (error) {
        this.#close(error);
      }
    });
  }

  send(request: string): Promise<Response> {
    return new Promise((resolve, reject) => {
      this.#exchange = { resolve, reject, chunks: [], bytes: 0 };
      this.#socket.ref();
      this.#socket.write(request);
    });
  }

  #receive(chunk: Buffer): void {
    const exchange = this.#exchange;
    if (!exchange) return this.#close();
    exchange.chunks.push(chunk);
    exchange.bytes += chunk.length;
    const head = (exchange.head ??= parseHead(Buffer.concat(exchange.chunks)));
    if (!head || exchange.bytes < head.end) return;
    exchange.resolve({ status: head.status, text: Buffer.concat(exchange.chunks).toString('utf8', head.start, head.end) });
    this.#exchange = undefined;
    if (!head.isReusable || exchange.bytes > head.end || idle.length >= MAX_IDLE_CONNECTIONS) return this.#close();
    this.#socket.unref();
    idle.push(this);
  }

  #close(error?: unknown): void {
    this.#exchange?.reject(error);
    this.#socket.destroy();
    idle = idle.filter((other) => other !== this);
  }
}

/** `path` and `step` must be visible ASCII. */
export function post(port: string, path: string, body: string, step?: string): Promise<Response> {
  const at = idle.map((connection) => connection.port).lastIndexOf(port);
  const [connection = new Connection(port)] = at < 0 ? [] : idle.splice(at, 1);
  const tag = step ? `funk-step: ${step}\r\n` : '';
  return connection.send(`POST ${path} HTTP/1.1\r\nhost: 127.0.0.1:${port}\r\n${tag}content-length: ${Buffer.byteLength(body)}${HEAD_END}${body}`);
}
