// Reads JSON as text. `JSON.parse` would round large numbers, and move numeric keys to the front.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s{}[\],:"]+/g;
const MAX_INDENT = 32;

const opens = (token) => token === '{' || token === '[';
const closes = (token) => token === '}' || token === ']';

export function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** Valid JSON with a line for each member. Only its white space changes. */
export function indented(json) {
  let depth = 0;
  const newLine = () => `\n${'  '.repeat(Math.min(depth, MAX_INDENT))}`;
  return json.match(TOKEN).map((token, at, all) => {
    depth += Number(opens(token)) - Number(closes(token));
    if (closes(token)) return opens(all[at - 1]) ? token : newLine() + token;
    if (token === ',' || (opens(token) && !closes(all[at + 1]))) return token + newLine();
    return token === ':' ? ': ' : token;
  }).join('');
}

/** The members of valid JSON, as text: an array for an array, a `Map` for an object, and otherwise `undefined`. */
export function members(json) {
  const [first, ...tokens] = json.match(TOKEN);
  if (!opens(first)) return undefined;
  const parts = [[]];
  let depth = 0;
  for (const token of tokens.slice(0, -1)) {
    depth += Number(opens(token)) - Number(closes(token));
    if (token === ',' && depth === 0) parts.push([]);
    else parts.at(-1).push(token);
  }
  const filled = parts.filter((part) => part.length > 0);
  return first === '[' ? filled.map((part) => part.join('')) : new Map(filled.map(([name, , ...value]) => [JSON.parse(name), value.join('')]));
}
