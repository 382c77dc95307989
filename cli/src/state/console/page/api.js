// Requests to the program that serves this page.

const TOKEN = 'funk-token';

/**
 * Moves the token of the printed URL into this origin's storage, so that bookmarks and the history of the browser lack it.
 * All tabs share that storage, so the token of an earlier start must not replace the present one.
 */
export async function takeToken() {
  const [, token] = /^#token=(\w+)$/.exec(location.hash) ?? [];
  if (!token) return;
  history.replaceState(null, '', '#/');
  const response = await fetch('api/token', { headers: { authorization: `Bearer ${token}` } }).catch(() => undefined);
  if (response?.ok) localStorage.setItem(TOKEN, token);
}

/** The URL that `funk dev` has printed. */
export const devUrl = () => `${location.origin}/${localStorage.getItem(TOKEN)}`;

/** A path with those parameters that have a value. */
export function withQuery(path, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value !== undefined && value !== null)).toString();
  return query ? `${path}?${query}` : path;
}

async function request(method, path, parameters) {
  const headers = { authorization: `Bearer ${localStorage.getItem(TOKEN)}` };
  const response = await fetch(withQuery(path, parameters), { method, headers }).catch(() => {
    throw new Error('the program that serves this page is not running');
  });
  if (!response.ok) throw Object.assign(new Error((await response.text()).trim()), { status: response.status });
  return response.status === 204 ? {} : response.json();
}

export const get = (path, parameters) => request('GET', path, parameters);
export const post = (path, parameters) => request('POST', path, parameters);

/** The parameters that name the entity of any item. */
export const entityOf = ({ kind, key, key_hex }) => ({ kind, key, key_hex });

/** Tells entities apart. */
export const entityId = (item) => JSON.stringify([item.kind, item.key, item.key_hex]);
