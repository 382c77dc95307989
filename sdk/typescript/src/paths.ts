// Names the part of a value that cannot be stored. Uses only web APIs.

export const isObject = (value: unknown): value is object => typeof value === 'object' && value !== null;

/** The step from `parent` to one of its properties, as in source code. */
export function step(parent: object, name: string): string {
  if (Array.isArray(parent) && /^\d+$/.test(name)) return `[${name}]`;
  return /^[a-z_$][\w$]*$/i.test(name) ? `.${name}` : `[${JSON.stringify(name)}]`;
}

function parts(value: object): [step: string, part: unknown][] {
  if (value instanceof Map) return [...value].flatMap(([key, part], at) => [[`.keys()[${at}]`, key], [`.values()[${at}]`, part]]);
  if (value instanceof Set) return [...value].map((part, at) => [`.values()[${at}]`, part]);
  if (Array.isArray(value)) return Array.from(value, (part, at) => [`[${at}]`, part]);
  return ArrayBuffer.isView(value) ? [] : Object.entries(value).map(([name, part]) => [step(value, name), part]);
}

/** Encodes a value. If that throws, the error gets the path of the part that is to blame. */
export function encodeOrBlame<R>(value: unknown, encode: (value: unknown) => R): R {
  try {
    return encode(value);
  } catch (first) {
    let [path, cause] = ['value', first];
    function fails(wrapped: unknown) {
      try {
        return void encode(wrapped);
      } catch (error) {
        cause = error;
        return true;
      }
    }
    for (const seen = new Set(); isObject(value) && !seen.has(value); ) {
      seen.add(value);
      // Wrapped, because an object may have properties that an array may not.
      const isArray = Array.isArray(value);
      const found = parts(value).find(([, part]) => fails(isArray ? [part] : { part }));
      if (!found) break;
      [path, value] = [path + found[0], found[1]];
    }
    throw new TypeError(`${path} cannot be stored: ${(cause as Error).message}`, { cause });
  }
}
