// Checks that a value reads back as it was written.
import { isDeepStrictEqual, types } from 'node:util';
import type { Codec } from './codecs.js';
import { isObject, step } from './paths.js';

/** By name, because Jest runs tests with classes of their own. */
function typeOf(value: unknown): string {
  if (!isObject(value)) return value === null ? 'null' : typeof value;
  return (Object.getPrototypeOf(value) as object | null)?.constructor?.name ?? 'Object';
}

const own = (value: object, name: string): unknown => (Object.hasOwn(value, name) ? Reflect.get(value, name) : undefined);

/** The first difference, as a path and a reason. A property that is `undefined` counts as missing, and -0 as 0. */
function difference(written: unknown, read: unknown, seen: Map<object, Set<object>>): string | undefined {
  if (written === read || Object.is(written, read)) return undefined;
  const [before, after] = [typeOf(written), typeOf(read)];
  if (before !== after) return ` is of the type ${before}, but would read back as ${after}`;
  const changed = ` would read back as another ${after}`;
  if (!isObject(written) || !isObject(read)) return changed;
  const compared = seen.get(written) ?? new Set();
  if (compared.has(read)) return undefined;
  seen.set(written, compared.add(read));

  if (ArrayBuffer.isView(written) || types.isAnyArrayBuffer(written) || types.isBoxedPrimitive(written)) {
    return isDeepStrictEqual(written, read) ? undefined : changed;
  }
  if (types.isDate(written) && !Object.is(+written, +read)) return changed;
  if (types.isRegExp(written) && String(written) !== String(read)) return changed;
  if (Object.getOwnPropertySymbols(written).some((name) => Object.prototype.propertyIsEnumerable.call(written, name) && !(name in read))) {
    return ' would lose a property whose name is a symbol';
  }
  if (types.isMap(written) || types.isSet(written)) {
    for (const part of types.isMap(written) ? (['keys', 'values'] as const) : (['values'] as const)) {
      const found = difference([...written[part]()], [...(read as typeof written)[part]()], seen);
      if (found) return `.${part}()${found}`;
    }
  }
  const hidden = Array.isArray(written) ? ['length'] : types.isNativeError(written) ? ['message', 'cause'] : [];
  for (const name of new Set([...hidden, ...Object.keys(written), ...Object.keys(read)])) {
    const found = difference(own(written, name), own(read, name), seen);
    if (found) return step(written, name) + found;
  }
  return undefined;
}

export const isEqual = (a: unknown, b: unknown): boolean => difference(a, b, new Map()) === undefined;

export function checkReadsBack(written: unknown, read: unknown, remedy: string): void {
  const found = difference(written, read, new Map());
  if (found) throw new TypeError(`value${found}; ${remedy}`);
}

const checkedCodecs = new WeakSet<object>();

/** The codec, but a write fails unless it reads back the same. */
export function checked<T>(codec: Codec<T>): Codec<T> {
  if (checkedCodecs.has(codec)) return codec;
  const wrapper: Codec<T> = {
    encode(value) {
      const stored = codec.encode(value);
      checkReadsBack(value, codec.decode(stored), 'convert it, or use a codec that keeps it');
      return stored;
    },
    decode: (stored) => codec.decode(stored),
  };
  checkedCodecs.add(wrapper);
  return wrapper;
}
