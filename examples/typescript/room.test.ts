// `npm run test:room` runs this under `funk dev --chaos`.
import assert from 'node:assert/strict';
import { randomUUID } from 'node:crypto';
import { test } from 'node:test';
import { setTimeout } from 'node:timers/promises';
import { Cluster } from 'funk-cluster/testing';
import WebSocket from 'ws';
import type { Event, Post } from './room.js';

/** How many posts a member sends without waiting. */
const BURST = 5;
const RECONNECT_DELAY_MS = 100;
const SETTLE_TIMEOUT_MS = 120_000;

const cluster = Cluster.attach();
const room = randomUUID();

/** A client that reconnects. */
class Member {
  readonly posts: Post[] = [];
  present: string[] = [];
  sent = 0;
  #after = '';
  #hasLeft = false;
  #socket: WebSocket;

  constructor(readonly user: string) {
    this.#socket = this.#connect();
  }

  get returned(): number {
    return this.posts.filter(({ user }) => user === this.user).length;
  }

  post(): void {
    this.#send(++this.sent);
  }

  leave(): void {
    this.#hasLeft = true;
    this.#socket.close();
  }

  #send(number: number): void {
    if (this.#socket.readyState === WebSocket.OPEN) this.#socket.send(JSON.stringify({ number, text: `post ${number}` }));
  }

  #connect(): WebSocket {
    const socket = new WebSocket(`${cluster.url.replace('http', 'ws')}/rooms/${room}?${new URLSearchParams({ user: this.user, after: this.#after })}`);
    socket.on('open', () => {
      for (let number = this.returned + 1; number <= this.sent; number++) this.#send(number);
    });
    socket.on('message', (data) => {
      const event: Event = JSON.parse(String(data));
      if ('present' in event) return void (this.present = event.present);
      this.posts.push(event.post);
      this.#after = event.id;
    });
    return socket.on('error', () => {}).on('close', async () => {
      this.present = [];
      await setTimeout(RECONNECT_DELAY_MS);
      if (!this.#hasLeft) this.#socket = this.#connect();
    });
  }
}

async function eventually(holds: () => boolean): Promise<void> {
  for (const deadline = Date.now() + SETTLE_TIMEOUT_MS; !holds(); await setTimeout(100)) assert.ok(Date.now() < deadline, `this stays false: ${holds}`);
}

test('all members get each post once and in order, and see who is present', async (t) => {
  const members = ['ann', 'bob', 'cid'].map((user) => new Member(user));
  t.after(() => members.forEach((member) => member.leave()));
  const [ann, bob, cid] = members;
  do {
    for (const member of members) for (let post = 0; post < BURST; post++) member.post();
    await eventually(() => members.every(({ posts }) => posts.length >= members.length * ann.sent));
  } while ((await cluster.status()).rounds < 2);

  await eventually(() => members.every(({ present }) => present.join() === 'ann,bob,cid'));
  cid.leave();
  await eventually(() => [ann, bob].every(({ present }) => present.join() === 'ann,bob'));
  const late = new Member('dan');
  members.push(late);
  await eventually(() => late.posts.length >= ann.posts.length);
  for (const { user, sent, posts } of members) {
    assert.deepEqual(posts, ann.posts);
    assert.deepEqual(posts.filter((post) => post.user === user).map(({ number }) => number), Array.from({ length: sent }, (_, at) => at + 1));
  }
  t.diagnostic(`${ann.posts.length} posts, ${(await cluster.status()).faults} faults`);
});
