// Only compiled: the built declarations must fit those of the frameworks.
import { createServer } from 'node:http';
import { serve } from '@hono/node-server';
import express, { type Request, type Response } from 'express';
import Fastify, { type FastifyReply, type FastifyRequest } from 'fastify';
import { attach, attachFetch, bytes, Kind, message, nodeHandler, structured, transaction, withEntity, type Entity, type Page } from 'funk-cluster';
import { Hono, type Context } from 'hono';

createServer(nodeHandler<number>(async (counter, request, response) => response.end(`${request.url} ${await counter.get()}`)));

express().post(
  '/:name',
  nodeHandler(async (counter: Entity<number>, request: Request<{ name: string }>, response: Response) => {
    response.json([request.params.name, await counter.update((count = 0) => count + 1)]);
  }),
);

new Hono().post('/:name', (c) => withEntity(c.req.raw, async (counter: Entity<number>) => c.json(await counter.update((count = 0) => count + 1))));

export const row: Uint8Array | undefined = await transaction('key', (counter: Entity<number>) => {
  return counter.map('map', bytes).get('item');
});

type Order = { items: string[]; placed: Date };
const orders = new Kind<Order>('order', { codec: structured, version: 2, migrate: (version, old: { item: string }) => ({ items: [old.item], placed: new Date(version) }) });
const stock = new Kind<number>('stock');
const Reserve = message<{ order: string }, boolean>('Reserve');
const SoldOut = message('SoldOut');

stock.on(Reserve, async (item, { order }) => order !== '' && (await item.update((left = 0) => left - 1)) >= 0);
orders.on(SoldOut, (order) => order.delete()).timer('unpaid', async (order) => (await order.get())?.placed.getTime());

const byItem = orders.index('item', (order) => order.items.map((item) => [item, order.placed]), { version: 2 });
export const byPlaced = orders.index('placed', (order) => (order.items.length > 0 ? [order.placed] : undefined));
export const page: Page<Order> = await byItem.find({ prefix: ['fig'], from: ['fig', new Date()], values: true });
for await (const { key, value } of orders.keys.findAll({ prefix: 'eu-', values: true })) console.log(key, value?.items);

orders.job('plain', (order: Entity<Order>) => order.delete());
orders.job('fulfil', async (job) => {
  const held: Date = await job.step('reserve', async (id) => new Date(id.length), structured);
  const count: number = await job.updateOnce('count', async (order) => (await order.get())?.items.length ?? 0);
  const paid: number = (await job.waitFor<number>('payment', { at: held })) ?? 0;
  job.startJob(job.jobName, { attempts: count + paid });
});

const app = express();
app.post('/:id', orders.nodeHandler('id', async (order, request: Request, response: Response) => {
  const isReserved: boolean = await order.call(stock, 'fig', Reserve({ order: order.key }));
  order.send(orders, order.key, SoldOut());
  order.send(orders, 7, SoldOut());
  response.json([isReserved, request.path]);
}));
attach(app.listen(0), [orders, stock]).closeAllConnections();

const hono = new Hono().get('/:id', (c) => orders.withEntity(c.req.raw, c.req.param('id'), async (order) => c.json((await order.get())?.items ?? [])));
attach(serve(hono), [orders]);
hono.put('/:id', stock.honoHandler('id', async (item, c: Context) => c.json([c.req.path, await item.get()])));
serve({ fetch: attachFetch([orders, stock], hono) });

/** What Next.js requires of the exports of a route. */
type RouteHandler = (request: globalThis.Request, context: { params: Promise<{ id: string }> }) => Promise<globalThis.Response>;
const POST = attachFetch([orders]);
const GET = orders.fetchHandler('id', async (order, request) => globalThis.Response.json([request.url, await order.get()]));
export const handlers: RouteHandler[] = [POST, GET];

const fastify = Fastify();
fastify.get('/:id', orders.fastifyHandler('id', (order) => order.get()));
fastify.put('/:id', stock.fastifyHandler('id', (item, request: FastifyRequest<{ Body: number }>, reply: FastifyReply) => reply.send(item.set(request.body))));
attach(fastify.server, [orders]);
