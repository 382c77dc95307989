// Typed messages, for `send` and `call`.
import { json } from './codecs.js';
import { checked } from './readback.js';
import { Versions, type Versioning } from './versions.js';

declare const REPLY: unique symbol;

/** A message with the name and the version of its type. `Reply` is what a call of it returns. */
export interface Message<T = unknown, Reply = unknown> {
  readonly type: string;
  readonly version: number;
  readonly data: T;
  readonly [REPLY]?: Reply;
}

/** Makes messages, and names them in `Kind.on`. */
export interface MessageType<T, Reply> {
  (data: T): Message<T, Reply>;
  readonly type: string;
  /** The data of a message of this type, migrated to the present version. */
  read(message: Message): T;
}

/** Declares a type of message. Its name is stored with each message, so it must not change. Data and replies are JSON. */
export function message<T = void, Reply = void>(type: string, options?: Versioning<T>): MessageType<T, Reply> {
  if (typeof type !== 'string' || !type) throw new TypeError('a type of message needs a name');
  const versions = new Versions(`the message ${type}`, options);
  const read = ({ version, data }: Message) => versions.read(version, () => data);
  return Object.assign((data: T) => ({ type, version: versions.current, data }), { type, read });
}

const strictJson = checked<unknown>(json);

/** Encodes a message or a reply. */
export function encodeEnvelope(envelope: Partial<Message>): string {
  return strictJson.encode(envelope) as string;
}

export function decodeMessage(body: Uint8Array): Message {
  const decoded = json.decode<Partial<Message> | null>(body);
  if (typeof decoded?.type === 'string' && Number.isInteger(decoded.version) && Number(decoded.version) > 0) return decoded as Message;
  throw new TypeError('the message has no type and version; send it with send(kind, key, message)');
}
