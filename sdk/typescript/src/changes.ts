// The handlers of changes: what the program declares to the proxy, and the pages that it posts.
import { json, text as utf8, type Codec } from './codecs.js';
import { decodeFields } from './fields.js';
import { markNumbers, unmarkNumbers } from './numbers.js';

/** What all changes have. */
export interface Committed {
  /** The name of the entity's kind. */
  kind: string;
  /** The entity's key. */
  key: string;
  /** When it was committed. For the present state, when that was read. */
  time: Date;
  /** The place after this change, as `funk state changes --from` takes it. */
  position: string;
}

/**
 * One committed change of an entity. `deleted` and `expired` also remove its maps and logs.
 *
 * `read` decodes a row or an entry. A value or row that was removed is `undefined`. `index` is that of the entry, or the first that a trim has left.
 */
export type Change<T> = Committed &
  (
    | { type: 'value'; readonly value: T | undefined }
    | { type: 'row'; map: string; item: string; read<V>(codec?: Codec<V>): V | undefined }
    | { type: 'entry'; log: string; index: number; read<V>(codec?: Codec<V>): V }
    | { type: 'map-cleared'; map: string }
    | { type: 'log-cleared'; log: string }
    | { type: 'log-trimmed'; log: string; index: number }
    | { type: 'deleted' | 'expired' }
  );

/** Consecutive changes. */
export interface ChangePage<T> {
  /** Oldest first. */
  changes: Change<T>[];
  /** Whether the present state follows. Empty your copy. */
  isReset: boolean;
  /** Why the handler has missed changes before this page. */
  gap: 'trimmed' | 'new-timeline' | undefined;
  /** A decimal number that grows when the handler moves to another node. An outside store can use it to reject the late writes of the former node. */
  epoch: string;
}

export interface Reader {
  handler(page: ChangePage<unknown>): unknown;
  state: boolean;
}

/** What this module needs of each kind, by its name. */
type Kinds = ReadonlyMap<string, { codec: Codec<unknown>; readers: Map<string, Reader> }>;

type Line = { type: string; kind: string; time_ms: number; state?: unknown } & Partial<Record<'key' | 'key_hex' | 'item_hex' | 'text' | 'base64', string>>;

/** Each handler, with its kinds. */
export function readersOf(kinds: Kinds): (Reader & { name: string; kinds: string[] })[] {
  const found = new Map<string, Reader & { name: string; kinds: string[] }>();
  for (const [kind, { readers }] of kinds) {
    for (const [name, reader] of readers) {
      const first = found.get(name) ?? { ...reader, kinds: [] };
      if (first.handler !== reader.handler || first.state !== reader.state) throw new TypeError(`two different handlers of changes are called ${name}`);
      found.set(name, { ...first, name, kinds: [...first.kinds, kind] });
    }
  }
  return [...found.values()];
}

function changeOf({ time_ms, key_hex, item_hex, text, base64, state, ...rest }: Line, kinds: Kinds): Change<unknown> {
  const stored = base64 === undefined ? (text ?? (state === undefined ? undefined : unmarkNumbers(JSON.stringify(state)))) : Buffer.from(base64, 'base64');
  function read(decode: (stored: string | Uint8Array) => unknown): unknown {
    try {
      return stored === undefined ? undefined : decode(stored);
    } catch (cause) {
      throw new TypeError(`a change of ${rest.kind} ${JSON.stringify(rest.key ?? key_hex)} cannot be read`, { cause });
    }
  }
  const decoded = (hex: string) => Buffer.from(hex, 'hex').toString();
  const change = { ...rest, time: new Date(time_ms), ...(key_hex && { key: decoded(key_hex) }), ...(item_hex && { item: decoded(item_hex) }) };
  // Decoded on demand, so that a handler can catch the error for one value and continue.
  if (rest.type === 'value') Object.defineProperty(change, 'value', { enumerable: true, get: () => read((kinds.get(rest.kind)?.codec ?? json).decode) });
  else Object.defineProperty(change, 'read', { value: (codec: Codec<unknown> = json) => read((content) => decodeFields(codec, content)) });
  return change as Change<unknown>;
}

/** The handlers that have a page. One that the proxy has given up on must not overwrite the result of a later page. */
const busy = new Set<string>();

/** Runs the handler that a posted page names. */
export async function handlePage(kinds: Kinds, body: Uint8Array): Promise<void> {
  const posted = json.decode<{ reader: string; reset: boolean; gap: ChangePage<unknown>['gap'] | null; epoch: string; changes: Line[] }>(markNumbers(utf8.decode(body)));
  const reader = readersOf(kinds).find(({ name }) => name === posted.reader);
  if (!reader) throw new TypeError(`the program has no handler of changes called ${posted.reader}`);
  if (busy.has(reader.name)) throw new Error(`the handler of changes ${reader.name} is still busy with an earlier page`);
  busy.add(reader.name);
  try {
    await reader.handler({ changes: posted.changes.map((line) => changeOf(line, kinds)), isReset: posted.reset, gap: posted.gap ?? undefined, epoch: posted.epoch });
  } finally {
    busy.delete(reader.name);
  }
}
