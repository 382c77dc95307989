// Typed messages, for `send` and `call`.
import { json, type Codec } from './codecs.js';
import { decodeFields, decodeOlder } from './fields.js';
import { bodyOf, type Body, type Stored } from './protocol.js';
import { checked } from './readback.js';
import { unescapeBytes } from './terms.js';
import { Versions, type Versioning } from './versions.js';

declare const REPLY: unique symbol;
const OPTIONS = Symbol('funk message options');

/** The type of the message with which the proxy reports a rejection. */
export const REJECTED = 'funk.rejected';
/** The type of the message with which it says that a job has left signals unread. */
export const UNREAD = 'funk.unread';

/** A message with the name and the version of its type. `Reply` is what a call of it returns. */
export interface Message<T = unknown, Reply = unknown> {
  /** The name of its type. */
  readonly type: string;
  /** The version of its type in the sender. */
  readonly version: number;
  /** What the handler gets. */
  readonly data: T;
  /** Carries the type of the reply, and does not exist at run time. */
  readonly [REPLY]?: Reply;
}

/** Makes messages, and names them in `Kind.on`. */
export interface MessageType<T, Reply> {
  /** Makes a message for `send` or `call`. */
  (data: T): Message<T, Reply>;
  /** The name that is stored with each message. */
  readonly type: string;
  /** The data of a message of this type, migrated to the present version. */
  read(message: Message): T;
  /** @internal */
  encodeReply(reply: Reply): string | undefined;
}

/** The version and the codecs of a type of message. */
export interface MessageOptions<T, Reply> extends Versioning<T> {
  /** The codec of its data: `json` by default. Raise the version when you add one. */
  codec?: Codec<T>;
  /** The codec of the reply to a call: `json` by default. */
  replyCodec?: Codec<Reply>;
}

/** Who has rejected a message, and why. */
export interface Rejection {
  /** The receiver's kind. */
  kind: string;
  /** The receiver's key. */
  key: string;
  /** The status of the error that its handler has thrown. */
  status: number;
  /** The message of that error. */
  reason: string;
}

/** Data as JSON, or as the output of another codec. */
type Payload = { data: unknown; encoding?: string };

function pack<T>(data: T, codec: Codec<T> = json, isChecked = true): Payload {
  if (codec === json) return { data };
  const stored = (isChecked ? checked(codec) : codec).encode(data);
  return typeof stored === 'string' ? { data: stored, encoding: 'text' } : { data: Buffer.from(stored).toString('base64'), encoding: 'base64' };
}

function unpack<T>({ data, encoding }: Payload, codec: Codec<T> = json, isOlder = false): T {
  if (encoding === undefined) return data as T;
  if (codec === json || typeof data !== 'string' || !['text', 'base64'].includes(encoding)) {
    throw new TypeError('the message or reply was written with another codec; declare its type in the same way on both sides');
  }
  const content = encoding === 'text' ? data : new Uint8Array(Buffer.from(data, 'base64'));
  return isOlder ? (decodeOlder(codec, content) as T) : decodeFields(codec, content, true);
}

function read<T>(versions: Versions<T>, message: Payload & { version: number }, codec: Codec<T> | undefined): T {
  return versions.read(message.version, () => unpack(message, codec, message.version < versions.current));
}

const optionsOf = <T, Reply>(message: Message<T, Reply>): MessageOptions<T, Reply> => Reflect.get(message, OPTIONS) ?? {};

/** Declares a type of message. Its name is stored with each message, so it must not change. */
export function message<T = void, Reply = void>(type: string, options: MessageOptions<T, Reply> = {}): MessageType<T, Reply> {
  if (typeof type !== 'string' || !type) throw new TypeError('a type of message needs a name');
  if (type === REJECTED) throw new TypeError(`the name ${REJECTED} is reserved; use onRejected()`);
  if (type === UNREAD) throw new TypeError(`the name ${UNREAD} is reserved; use onUnread()`);
  const { codec, replyCodec, revert } = options;
  const versions = new Versions(`the message ${type}`, options);
  return Object.assign((data: T) => ({ type, version: versions.current, data, ...((codec ?? replyCodec ?? revert) && { [OPTIONS]: options }) }), {
    type,
    read: (message: Message) => read(versions, message, codec),
    encodeReply: (reply: Reply) => (reply === undefined ? undefined : (strictJson.encode(pack(reply, replyCodec)) as string)),
  });
}

const strictJson = checked<unknown>(json);

const isMessage = (value?: Partial<Message> | null): value is Message => typeof value?.type === 'string' && Number.isInteger(value.version) && Number(value.version) > 0;

/** One that no handler can read would block its inbox. */
export function encodeMessage(message: Message): string {
  if (typeof message === 'object' && isMessage(message)) {
    const { type, version, data } = message;
    const options = optionsOf(message);
    if (!options.revert) return strictJson.encode({ type, version, ...pack(data, options.codec) }) as string;
    const versions = new Versions(`the message ${type}`, options);
    const encode = (old: unknown) => strictJson.encode({ type, version: version - 1, ...pack(old, options.codec, false) }) as string;
    return versions.revert(data, encode, (body) => read(versions, decodeMessage(body), options.codec));
  }
  throw new TypeError("this is no message; declare its type with const Name = message('Name'), and pass Name(data)");
}

export function decodeReply<Reply>(message: Message<unknown, Reply>, body: string): Reply {
  return body ? unpack(json.decode(body), optionsOf(message).replyCodec) : (undefined as Reply);
}

export function decodeRejection(notice: Message): { message: Message; rejection: Rejection } {
  const { kind, key, status, reason, ...body } = notice.data as Rejection & Body;
  return { message: decodeMessage(bodyOf(body)), rejection: { kind, key: unescapeBytes(key).toString(), status, reason } };
}

export function decodeMessage(body: Stored): Message {
  const decoded = json.decode<Partial<Message> | null>(body);
  if (isMessage(decoded)) return decoded;
  throw new TypeError('the message has no type and version; send it with send(kind, key, message)');
}
