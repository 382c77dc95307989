// `npm test` runs this under `funk dev --chaos`. It forces the exit, because a provider may reconnect after `destroy`.
import assert from 'node:assert/strict';
import { randomBytes, randomUUID } from 'node:crypto';
import { test } from 'node:test';
import { HocuspocusProvider, HocuspocusProviderWebsocket } from '@hocuspocus/provider';
import { Cluster } from 'funk-cluster/testing';
import WebSocket from 'ws';

/** Each is more than a row, a transaction or a batch can hold. */
const PASTE_BYTES = 2_200_000;
const PASTES = 2;
/** Enough for the server to compact its log. */
const MIN_VISITS = 8;
/** Providers retry without end if a document cannot be loaded. */
const TIMEOUT_MS = 480_000;

const cluster = Cluster.attach();
const name = randomUUID();

/** The provider removes its listeners before it closes a socket, which `ws` reports as an error if that is still connecting. */
class Socket extends WebSocket {
  constructor(url) {
    super(url).on('error', () => {});
  }
}

async function openEditor() {
  const url = `${cluster.url.replace('http', 'ws')}/documents/${name}`;
  const websocketProvider = new HocuspocusProviderWebsocket({ url, WebSocketPolyfill: Socket, delay: 100, minDelay: 100, maxDelay: 500 });
  const provider = new HocuspocusProvider({ name, websocketProvider });
  provider.attach();
  await new Promise((resolve) => provider.on('synced', resolve));
  return { paragraphs: provider.document.getArray(), close: () => [provider, websocketProvider].forEach((part) => part.destroy()) };
}

function assertHas({ paragraphs }, written) {
  assert.equal(paragraphs.length, written.length, `the document has ${paragraphs.length} of ${written.length} edits`);
  assert.ok(paragraphs.toArray().sort().join() === written.toSorted().join(), 'an edit has changed');
}

test('no edit that another editor has seen is lost', { timeout: TIMEOUT_MS }, async (t) => {
  const written = [];

  /** New editors, who must find all that was written. */
  async function withEditors(count, work) {
    const editors = await Promise.all(Array.from({ length: count }, openEditor));
    try {
      for (const editor of editors) assertHas(editor, written);
      await work?.(editors);
    } finally {
      for (const editor of editors) editor.close();
    }
  }

  // Editors keep leaving, because one that stayed would send again what the servers had lost.
  for (let visit = 0; visit < MIN_VISITS || (await cluster.status()).rounds < 1; visit++) {
    await withEditors(2, async (editors) => {
      for (let edit = 0; edit < 40; edit++) {
        written.push(edit === 0 && visit < PASTES ? randomBytes(PASTE_BYTES / 2).toString('hex') : `edit ${written.length}`);
        editors[edit % 2].paragraphs.push(written.slice(-1));
      }
      const seesAll = ({ paragraphs }) => new Promise((resolve) => paragraphs.observe(() => paragraphs.length === written.length && resolve()));
      await Promise.all(editors.map(seesAll));
    });
  }

  await cluster.kill();
  await cluster.restart();
  await withEditors(1);
  t.diagnostic(`${written.length} edits, ${written.join('').length} bytes, ${(await cluster.status()).faults} faults`);
});
