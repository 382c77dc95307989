// The commands that do what the page does, quoted for a shell.

import { encode, needsEncoding, quote } from './shell.js';
import { readCluster } from './sources.js';

/** An array repeats the flag. */
function flag([name, value]) {
  if (Array.isArray(value)) return value.flatMap((one) => flag([name, one]));
  if (value === undefined || value === null || value === false) return [];
  if (value === true) return [`--${name}`];
  return String(value).startsWith('-') ? [`--${name}=${value}`] : [`--${name}`, String(value)];
}

/** A command in two parts: its own words, and the flags that reach this cluster. */
function command(name, operands, flags, connection) {
  const options = Object.entries(flags).flatMap(flag);
  const isEncoded = [...operands, ...options, ...connection].some(needsEncoding);
  const join = (words) => words.map((word) => quote(isEncoded ? encode(word) : word)).join(' ');
  const start = ['funk', ...(isEncoded ? ['--encoded'] : []), ...name];
  // An operand that looks like a flag must follow all flags.
  if (operands.some((operand) => operand.startsWith('-'))) return [join([...start, ...options, ...connection, '--', ...operands]), ''];
  return [join([...start, ...operands, ...options]), ` ${join(connection)}`];
}

export const stateCommand = (name, operands = [], flags = {}) => command(['state', name], operands, flags, readCluster().data.flags);

/** `undefined` for a key that is not text. */
export function entityCommand(name, { kind, key }, flags = {}, ...further) {
  return key === undefined ? undefined : stateCommand(name, [kind, key, ...further], flags);
}

/** `funk status` takes one address. */
export function statusCommand() {
  const [connect, addresses, ...rest] = readCluster().data.flags;
  return command(['status'], [], {}, [connect, addresses.split(',')[0], ...rest]);
}
