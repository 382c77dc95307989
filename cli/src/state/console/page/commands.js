// The commands that do what the page does, quoted for a shell.

import { readCluster } from './sources.js';

function quote(word) {
  if (/^[\w@%+=:,./-]+$/.test(word)) return word;
  const unsafe = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;
  if (!word.match(unsafe)) return `'${word.replaceAll("'", "'\\''")}'`;
  const escape = (found) => [...new TextEncoder().encode(found)].map((byte) => `\\x${byte.toString(16).padStart(2, '0')}`).join('');
  return `$'${word.replace(/['\\]/g, '\\$&').replace(unsafe, escape)}'`;
}

function flag([name, value]) {
  if (value === undefined || value === false) return [];
  if (value === true) return [`--${name}`];
  return String(value).startsWith('-') ? [`--${name}=${value}`] : [`--${name}`, value];
}

/** A command in two parts: its own words, and the flags that reach this cluster. */
function command(name, operands, flags, connection) {
  const options = Object.entries(flags).flatMap(flag);
  const join = (words) => words.map((word) => quote(String(word))).join(' ');
  // An operand that looks like a flag must follow all flags.
  if (operands.some((operand) => operand.startsWith('-'))) return [join([...name, ...options, ...connection, '--', ...operands]), ''];
  return [join([...name, ...operands, ...options]), ` ${join(connection)}`];
}

export const stateCommand = (name, operands = [], flags = {}) => command(['funk', 'state', name], operands, flags, readCluster().data.flags);

/** `undefined` for a key that no argument can carry. */
export function entityCommand(name, { kind, key }, flags = {}, ...further) {
  return key === undefined || key.includes('\0') ? undefined : stateCommand(name, [kind, key, ...further], flags);
}

/** `funk status` takes one address. */
export function statusCommand() {
  const [connect, addresses, ...rest] = readCluster().data.flags;
  return command(['funk', 'status'], [], {}, [connect, addresses.split(',')[0], ...rest]);
}
