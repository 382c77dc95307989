// Writes a command so that sh, bash, zsh and fish all pass on the same arguments.

/** Characters that are invisible, or that a terminal or a shell may drop or change. */
const UNSAFE = /(?! )[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}]/u;

export const needsEncoding = (word) => UNSAFE.test(word);

/** For the arguments after `funk --encoded`. */
export const encode = (word) => word.toWellFormed().replace(/[^\w@=:,./-]/gu, (found) => [...new TextEncoder().encode(found)].map((byte) => `%${byte.toString(16).padStart(2, '0').toUpperCase()}`).join(''));

export function quote(word) {
  // Zsh expands a leading `=`, and fish `%self`.
  if (/^(?![=%])[\w@%+=:,./-]+$/.test(word)) return word;
  // Fish also reads a backslash within quotes as an escape.
  return word.split(/(['\\])/).map((part, at) => (at % 2 ? `\\${part}` : part && `'${part}'`)).join('') || "''";
}
