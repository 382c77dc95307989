// Chat rooms with presence, at ws://HOST/rooms/NAME?user=USER&after=ID. docs/learning/typescript.md says how to run this.
//
// A client numbers its posts from 1. After a reconnect it sends again those that have not come back, and names the last id that it has got.
import { randomUUID } from 'node:crypto';
import { createServer, type IncomingMessage } from 'node:http';
import { attach, Kind, type Entity } from 'funk-cluster';
import { WebSocketServer, type WebSocket } from 'ws';

export type Post = { user: string; number: number; text: string };
export type Event = { id: string; post: Post } | { present: string[] };

/** The user of each socket. It is valid only for the process and the epoch that have written it: a crash closes sockets without a save. */
type Presence = { writer: string; users: Record<string, string> };

const PROCESS = randomUUID();
const rooms = new Kind<Presence>('room', { routes: ['/rooms/{key}'] });
/** The sockets of this process, by their ids. */
const sockets = new Map<string, WebSocket>();

const send = (socket: WebSocket | undefined, event: Event) => socket?.send(JSON.stringify(event));

/** Without a `user`, the socket has left. */
async function setPresence(room: Entity<Presence>, id: string, user?: string): Promise<void> {
  const writer = `${PROCESS} ${room.epoch}`;
  const { users } = await room.update((old) => {
    const others = Object.entries(old?.writer === writer ? old.users : {}).filter(([other]) => other !== id);
    return { writer, users: Object.fromEntries(user === undefined ? others : [...others, [id, user]]) };
  });
  const present = [...new Set(Object.values(users))].sort();
  room.afterCommit(() => Object.keys(users).forEach((id) => send(sockets.get(id), { present })));
}

async function addPost(room: Entity<Presence>, user: string, { number, text }: Post): Promise<void> {
  const numbers = room.map<number>('numbers');
  const last = (await numbers.get(user)) ?? 0;
  if (number <= last) return;
  if (number !== last + 1 || typeof text !== 'string') throw new Error(`expected the post ${last + 1} of this user, with a text`);
  numbers.put(user, number);
  room.log<Post>('posts').append({ user, number, text });
}

async function serve(socket: WebSocket, request: IncomingMessage): Promise<void> {
  const { pathname, searchParams } = new URL(request.url ?? '', 'http://room');
  const { key, epoch } = rooms.ownership(request.headers, decodeURIComponent(pathname.split('/')[2]));
  const [id, user, closed] = [randomUUID(), searchParams.get('user') ?? 'anonymous', new AbortController()];
  // These run in the order of the calls. After a failure the client reconnects, and reaches the present owner.
  // They can be pipelined, because what they read leaves only through `afterCommit`.
  const change = (work: (room: Entity<Presence>) => Promise<void>) => rooms.transaction(key, work, { epoch, pipelined: true }).catch((error) => close(socket, error));
  // Without this check, a late write would revive a deleted room, or change the next one of its name.
  const changeIfPresent: typeof change = (work) => change(async (room) => ((await room.get())?.users[id] === undefined ? socket.close(1011) : work(room)));

  sockets.set(id, socket);
  void change((room) => setPresence(room, id, user));
  socket.on('message', (data) => changeIfPresent((room) => addPost(room, user, JSON.parse(String(data)))));
  socket.on('close', () => {
    sockets.delete(id);
    closed.abort();
    void changeIfPresent((room) => setPresence(room, id));
  });
  const after = searchParams.get('after') || undefined;
  // Anyone may read these rooms. A private one would check its members in `recheck`.
  for await (const { id, value } of rooms.tail<Post>(key, 'posts', { after, signal: closed.signal, recheck: () => true })) send(socket, { id, post: value });
}

function close(socket: WebSocket, error: unknown): void {
  console.error(String(error));
  socket.close(1011);
}

const server = createServer((request, response) => response.writeHead(426).end()).listen(Number(process.env.PORT), '127.0.0.1');
attach(server, [rooms]);
new WebSocketServer({ server, maxPayload: 64 << 10 }).on('connection', (socket, request) => {
  socket.on('error', (error) => close(socket, error));
  serve(socket, request).catch((error) => close(socket, error));
});
