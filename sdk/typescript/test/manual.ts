// The examples of the manual, with what they need to compile. `.ci/tool site.excerpts` compares them with the pages.
import type { EventEmitter } from 'node:events';
import type { IncomingMessage } from 'node:http';
import { serve } from '@hono/node-server';
import type { Express, Request, Response } from 'express';
import type { FastifyInstance, FastifyRequest } from 'fastify';
import { attach, attachFetch, FunkError, json, Kind, Limit, message, type Entity, type Job } from 'funk-cluster';
import type { Context, Hono } from 'hono';
import { z } from 'zod';

type Cart = { items: string[] };
type Order = { status: string };

interface Warehouse {
  reserve(id: string): Promise<number>;
  ship(id: string, hold: number): Promise<void>;
  release(id: string, hold: number): Promise<void>;
}

const orders = new Kind<Order>('order', { strictJobs: true });
const stock = new Kind<number>('stock');
const rooms = new Kind('room');
const carts = new Kind<Cart>('cart');
const showCart = async (cart: Entity<Cart>) => globalThis.Response.json(await cart.get());

// Next.js, with new Kind<Cart>('cart', { routes: ['/carts/{key}'] })
export const GET = carts.fetchHandler('user', showCart);
export const POST = attachFetch([carts]);

export function frameworks(app: Express, fastify: FastifyInstance, hono: Hono, port: number) {
  // Express and Fastify
  app.get('/carts/:user', carts.nodeHandler('user', async (cart, request: Request, response: Response) => response.json(await cart.get())));
  fastify.get('/carts/:user', carts.fastifyHandler('user', (cart) => cart.get()));
  attach(app.listen(port, '127.0.0.1'), [carts]);

  // Hono
  hono.get('/carts/:user', carts.honoHandler('user', async (cart, c: Context) => c.json(await cart.get())));
  serve({ port, hostname: '127.0.0.1', fetch: attachFetch([carts], hono) });
}

export function versions() {
  const accounts = new Kind<{ cents: number }>('account', {
    version: 2,
    migrate: (version, old: { balance: number }) => ({ cents: old.balance }),
  });
  return accounts;
}

export function revertedVersions() {
  const accounts = new Kind<{ cents: number }>('account', {
    version: 2,
    migrate: (version, old: { balance: number }) => ({ cents: old.balance }),
    revert: (account) => ({ balance: account.cents }),
  });
  return accounts;
}

export function schemas(): Kind<{ cents: number }> {
  const Account = z.object({ cents: z.number().default(0) });
  const accounts = new Kind<z.infer<typeof Account>>('account', { codec: { encode: json.encode, decode: (stored) => Account.parse(json.decode(stored)) } });
  return accounts;
}

export async function callsAndMessages(order: Entity<Order>) {
  const Reserve = message<number, number>('Reserve');
  stock.on(Reserve, (item, count) => item.update((left = 0) => {
    if (left < count) throw new FunkError(409, 'sold out');
    return left - count;
  }));
  orders.timer('unpaid', (order) => order.delete());
  orders.onRejected(Reserve, async (order) => order.update((old) => ({ ...old, status: 'sold out' })));
  order.send(stock, 'tea', Reserve(2));
  order.setTimer('unpaid', { after: 900 });
  const left = await order.call(stock, 'tea', Reserve(2));
  return left;
}

export async function steps(warehouse: Warehouse, order: Entity<Order>) {
  orders.job('fulfil', async (job) => {
    const hold = await job.step('reserve', warehouse.reserve);
    const payment = await job.waitFor('payment', { after: 3600 });
    if (payment !== undefined) await job.step('ship', (id) => warehouse.ship(id, hold));
    else await job.step('release', (id) => warehouse.release(id, hold));
  });
  order.startJob('fulfil');
}

declare class RateLimited extends Error {
  seconds: number;
}
declare function charge(id: string, signal: AbortSignal): Promise<string>;
declare function priceInCents(): Promise<number>;

export async function tries(job: Job<Order>) {
  const receipt = await job.step('charge', (id, signal) => charge(id, signal), {
    attempts: 5,
    timeout: 30,
    retry: (error, tryNumber) => (error instanceof RateLimited ? error.seconds : tryNumber < 3),
  });
  const winner = await job.race('turn', { signals: ['stop'], steps: { charge: { action: charge, attempts: 3, timeout: 30 } } });
  return [receipt, winner];
}

export async function keptJobs(order: Entity<Order>) {
  orders.onJobFailed((job) => job.keepSteps());
  await order.resumeJob('fulfil');
}

export function compensation(undo: (id: string, reservation: string) => Promise<void>) {
  orders.onJobFailed(async (job) => {
    const reservation = job.jobName === 'fulfil' ? await job.begun('reserve') : undefined;
    if (reservation) await job.step('undo', (id) => undo(id, reservation));
  });
}

export function versionsOfJobs() {
  orders.job('quote', async (job) => {
    const cents = await job.step('price', priceInCents, { migrate: (version, euros: number) => 100 * euros });
    if (job.version >= 2) await job.waitFor('approval');
    job.setResult(cents);
  }, { version: 2 });
}

// patterns.mjs runs the next two.
export function payments(refund: (sale: Entity, payment: string) => void) {
  const sales = new Kind('sale', { strictJobs: true });
  const Paid = message<string>('Paid');

  sales.on(Paid, async (sale, payment) => {
    const payments = sale.map('payments');
    if (await payments.get(payment)) return;
    payments.put(payment, true);
    if (!(await sale.signalJob('checkout', 'paid', payment))) refund(sale, payment);
  });
  sales.onUnread<string>((sale, { name, value }) => {
    if (name === 'paid') refund(sale, value);
  });
}

type Page = { id: string };
type Image = string;

export function functions(app: Express, pages: Kind, books: Kind, printer: { draw(id: string, page: Page): Promise<Image> }) {
  pages.job('render', (job, page: Page) => job.step('draw', (id) => printer.draw(id, page)));

  app.post('/render', async (request, response) => {
    response.json(await pages.run<Image>(request.body.id, 'render', request.body));
  });

  books.job('print', (job, content: Page[]) => Promise.all(content.map((page) => job.run<Image>(`page-${page.id}`, pages, page.id, 'render', page))));
}

export async function queries() {
  const byStatus = orders.index('status', (order) => [order.status]);
  const unpaid = await byStatus.find({ equal: 'unpaid', limit: 50 });
  const european = await rooms.keys.find({ prefix: 'eu-' });
  return [unpaid, european];
}

export function subscriptions(fastify: FastifyInstance) {
  fastify.post('/rooms/:name/posts', rooms.fastifyHandler('name', (room, request: FastifyRequest) => room.log('posts').append(request.body)));
  fastify.get('/rooms/:name/events', rooms.fastifyHandler('name', (room) => room.follow('posts', { last: 50 })));
}

export function sockets(socket: EventEmitter & { close(code: number): void }, request: IncomingMessage, name: string, user: string) {
  const { key, epoch } = rooms.ownership(request.headers, name);
  socket.on('message', (data) => rooms.transaction(key, async (room) => {
    if (!(await room.map('members').get(user))) throw new FunkError(403, 'not a member');
    room.log('posts').append({ user, text: String(data) });
  }, { epoch }).catch(() => socket.close(1011)));
}

export async function forward(socket: { send(text: string): void }, key: string, user: string, after: string | undefined, signal: AbortSignal) {
  const recheck = () => rooms.transaction(key, (room) => room.snapshot.map('members').get(user));
  for await (const entry of rooms.tail(key, 'posts', { after, signal, recheck })) socket.send(JSON.stringify(entry));
}

export async function limits(job: Job, send: (id: string) => Promise<void>, tenant: string) {
  const mail = new Limit('mail', { concurrency: 10, perKey: 2, rate: [100, 60] });
  await job.step('send', send, { limit: mail.key(tenant) });
}
