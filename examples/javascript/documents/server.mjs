// Collaborative documents at ws://HOST/documents/NAME. An edit is durable before it is acknowledged, and before others see it.
// docs/learning/typescript.md says how to run this.
import { IncomingMessage, MessageType, Server } from '@hocuspocus/server';
import { bytes, ownership, transaction } from 'funk-cluster';
import * as Y from 'yjs';

/** A row has at most 512 KiB, so an update is stored as chunks. Their first byte marks the first and the last. */
const CHUNK_BYTES = 500_000;
const [FIRST, LAST] = [1, 2];
const COMPACT_AFTER_UPDATES = Number(process.env.COMPACT_AFTER_UPDATES ?? 1000);
const MAX_QUEUED_MESSAGES = 4096;
const SYNC_STEP_1 = 0;

/** For each document in memory: the epoch in which it was loaded, and the number of updates in its log. */
const loaded = new WeakMap();
const queues = new Map();

/** With the epoch, a former owner can store nothing. */
const withLog = ({ key, epoch }, work) => transaction(key, (entity) => work(entity.log('updates', bytes)), { epoch });

async function load(owner, document) {
  let [chunks, updates] = [[], 0];
  await withLog(owner, async (log) => {
    for await (const { value } of log.read()) {
      // Drops an update that a crash has cut short. Its editor sends it again.
      if (value[0] & FIRST) chunks = [];
      chunks.push(value.subarray(1));
      if (!(value[0] & LAST)) continue;
      Y.applyUpdate(document, Buffer.concat(chunks));
      updates++;
    }
  });
  loaded.set(document, { epoch: owner.epoch, updates });
}

async function append(owner, update) {
  for (let start = 0; start < update.length; start += CHUNK_BYTES) {
    const marks = (start === 0 ? FIRST : 0) | (start + CHUNK_BYTES >= update.length ? LAST : 0);
    await withLog(owner, (log) => log.append(Buffer.concat([Buffer.of(marks), update.subarray(start, start + CHUNK_BYTES)])));
  }
}

async function save(owner, document, updates) {
  const update = Y.mergeUpdates(updates);
  // Throws for a malformed update, which would fail every later load.
  Y.decodeUpdate(update);
  await append(owner, update);
  Y.applyUpdate(document, update);
  if (++loaded.get(document).updates < COMPACT_AFTER_UPDATES) return;
  const { next } = await withLog(owner, (log) => log.indexes());
  await append(owner, Y.encodeStateAsUpdate(document));
  await withLog(owner, (log) => log.trim(next));
  loaded.get(document).updates = 1;
}

/** Runs the work for one key in order, so that the chunks of two updates do not mix. A failure also fails the work that waits. */
function enqueue(key, work) {
  const { last = Promise.resolve(), length = 0 } = queues.get(key) ?? {};
  if (length >= MAX_QUEUED_MESSAGES) throw new Error('edits arrive faster than they can be stored');
  const result = last.then(work).finally(() => --queues.get(key).length || queues.delete(key));
  queues.set(key, { last: result, length: length + 1 });
  return result;
}

function updateIn(data) {
  const message = new IncomingMessage(data);
  message.readVarString();
  const isSync = [MessageType.Sync, MessageType.SyncReply].includes(message.readVarUint());
  return isSync && message.readVarUint() !== SYNC_STEP_1 ? message.readVarUint8Array() : undefined;
}

const server = new Server({
  async onConnect({ requestHeaders, documentName }) {
    if (documentName !== ownership(requestHeaders).key) throw new Error('connect to /documents/NAME, with one socket for each document');
    return { unsaved: [] };
  },
  // Not onStoreDocument, which runs after the acknowledgement, and not onLoadDocument, whose failure a provider does not retry.
  async beforeHandleMessage({ requestHeaders, document, connection, context: { unsaved }, update: data }) {
    try {
      const [owner, update] = [ownership(requestHeaders), updateIn(data)];
      if (update && !connection.readOnly) unsaved.push(update);
      await enqueue(owner.key, async () => {
        if (loaded.get(document)?.epoch !== owner.epoch) await load(owner, document);
        // The edits that have arrived during the last commit share the next.
        const updates = [...unsaved];
        if (updates.length > 0) await save(owner, document, updates);
        unsaved.splice(0, updates.length);
      });
    } catch (error) {
      // The provider reconnects, reaches the present owner, and sends what that lacks.
      connection.webSocket.terminate();
      throw error;
    }
  },
});
// `server.listen` would bind all addresses.
server.httpServer.listen(process.env.PORT, '127.0.0.1');
