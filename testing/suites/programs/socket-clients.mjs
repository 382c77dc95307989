// Socket.IO clients. Arguments: a port and their number. For each line of input they exchange messages, and a line of JSON is printed.
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import { io } from 'socket.io-client';

const TIMEOUT_MS = 60_000;
const TRANSPORTS = [['polling'], ['polling', 'websocket'], ['websocket']];

const [port, count] = process.argv.slice(2);
let interruptions = 0;

const clients = Array.from({ length: Number(count) }, (_, number) => {
  const transports = TRANSPORTS[number % TRANSPORTS.length];
  const socket = io(`http://127.0.0.1:${port}`, { transports, forceNew: true });
  socket.on('connect_error', () => interruptions++).on('disconnect', () => interruptions++);
  // A proxy that leaves closes the WebSockets that it forwards. If one was an upgrade, the client keeps polling and never retries it.
  socket.io.on('open', () => {
    const { engine } = socket.io;
    engine.on('upgradeError', () => engine.close());
  });
  return { socket, transport: transports.at(-1) };
});

/** The copy that has counted five messages in a row over the client's last transport, or null. */
async function exchange({ socket, transport }) {
  for (const deadline = Date.now() + TIMEOUT_MS; Date.now() < deadline; await sleep(100)) {
    if (!socket.connected || socket.io.engine.transport.name !== transport) continue;
    const replies = [];
    try {
      while (replies.length < 5) replies.push(await socket.timeout(TIMEOUT_MS).emitWithAck('count'));
    } catch {
      // The session was lost, and the client reconnects.
      continue;
    }
    const [first] = replies;
    return replies.every(({ copy, count }, at) => copy === first.copy && count === first.count + at) ? first.copy : null;
  }
  return null;
}

const lines = createInterface({ input: process.stdin });
lines.on('close', () => process.exit());
lines.on('line', async () => {
  const copies = (await Promise.all(clients.map(exchange))).filter(Boolean);
  console.log(JSON.stringify({ working: copies.length, copies: new Set(copies).size, interruptions }));
});
