/** How values are stored. A string stands for its UTF-8 bytes. */
export interface Codec<T> {
  encode(value: T): string | Uint8Array;
  decode(stored: string | Uint8Array): T;
}

const utf8 = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

export const text: Codec<string> = {
  encode: (value) => value,
  decode: (stored) => (typeof stored === 'string' ? stored : utf8.decode(stored)),
};

export const bytes: Codec<Uint8Array> = {
  encode: (value) => value,
  decode: (stored) => (typeof stored === 'string' ? new TextEncoder().encode(stored) : stored),
};

/** `JSON.stringify` would turn these into `null` or `{}`. */
function rejectLossy(_name: string, value: unknown): unknown {
  if (typeof value === 'number' ? !Number.isFinite(value) : value instanceof Map || value instanceof Set || value instanceof Promise) {
    throw new TypeError(`${String(value)} cannot be stored as JSON; use plain objects, arrays and finite numbers, and await promises`);
  }
  return value;
}

export const json = {
  encode(value: unknown): string {
    const encoded: string | undefined = JSON.stringify(value, rejectLossy);
    if (encoded === undefined) throw new TypeError(`${typeof value} cannot be stored as JSON; pass or return a value, or call delete()`);
    return encoded;
  },
  decode: <T>(stored: string | Uint8Array): T => JSON.parse(text.decode(stored)) as T,
};
