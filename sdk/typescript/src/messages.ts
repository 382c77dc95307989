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

const isMessage = (value?: Partial<Message> | null): value is Message => typeof value?.type === 'string' && Number.isInteger(value.version) && Number(value.version) > 0;

/** One that no handler can read would block its inbox. */
export function encodeMessage(message: Message): string {
  if (typeof message === 'object' && isMessage(message)) return strictJson.encode(message) as string;
  throw new TypeError("this is no message; declare its type with const Name = message('Name'), and pass Name(data)");
}

export function encodeReply(data: unknown): string {
  return strictJson.encode({ data }) as string;
}

export function decodeMessage(body: Uint8Array): Message {
  const decoded = json.decode<Partial<Message> | null>(body);
  if (isMessage(decoded)) return decoded;
  throw new TypeError('the message has no type and version; send it with send(kind, key, message)');
}
