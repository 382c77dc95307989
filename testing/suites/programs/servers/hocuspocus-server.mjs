// Keeps each document in durable state, with the standard hooks and their default debounce.
import { Server } from '@hocuspocus/server';
import * as Y from 'yjs';

/** One use of the state URL, and its commit. Returns the response's body. */
async function transact(headers, options) {
  const url = headers['funk-state'];
  const body = await (await fetch(url, options)).arrayBuffer();
  const committed = await fetch(`${url}/commit`, { method: 'POST' });
  if (!committed.ok) throw new Error(await committed.text());
  return new Uint8Array(body);
}

async function load(headers, document) {
  const stored = await transact(headers);
  if (stored.length) Y.applyUpdate(document, stored);
  return document;
}

const server = new Server({
  onLoadDocument: ({ requestHeaders, document }) => load(requestHeaders, document),
  onStoreDocument: ({ requestHeaders, document }) => transact(requestHeaders, { method: 'PUT', body: Y.encodeStateAsUpdate(document) }),
  // A plain request gets the stored text, whatever is in memory.
  async onRequest({ request, response }) {
    if (!request.headers['funk-state']) return;
    response.end((await load(request.headers, new Y.Doc())).getText().toString());
    // This is how a hook suppresses the default response.
    throw null;
  },
});
// `server.listen` would bind all addresses.
server.httpServer.listen(process.env.PORT, '127.0.0.1');
