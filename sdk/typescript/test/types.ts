// Only compiled: the built declarations must fit those of the frameworks, and reject mistakes.
import { createServer } from 'node:http';
import { serve } from '@hono/node-server';
import express, { type Request, type Response } from 'express';
import Fastify, { type FastifyReply, type FastifyRequest } from 'fastify';
import { attach, bytes, Kind, message, nodeHandler, structured, transaction, withEntity, type Entity } from 'funk-cluster';
import { Hono } from 'hono';

createServer(nodeHandler<number>(async (counter, request, response) => response.end(`${request.url} ${await counter.get()}`)));

express().post(
  '/:name',
  nodeHandler(async (counter: Entity<number>, request: Request<{ name: string }>, response: Response) => {
    response.json([request.params.name, await counter.update((count = 0) => count + 1)]);
  }),
);

new Hono().post('/:name', (c) => withEntity(c.req.raw, async (counter: Entity<number>) => c.json(await counter.update((count = 0) => count + 1))));

export const row: Uint8Array | undefined = await transaction('key', (counter: Entity<number>) => {
  // @ts-expect-error: not a number
  counter.set('1');
  // @ts-expect-error: not synchronous
  void counter.update(async () => 1);
  // @ts-expect-error: a snapshot cannot change
  counter.snapshot.log('log').append(1);
  return counter.map('map', bytes).get('item');
});

type Order = { items: string[]; placed: Date };
const orders = new Kind<Order>('order', { codec: structured, version: 2, migrate: (version, old: { item: string }) => ({ items: [old.item], placed: new Date(version) }) });
const stock = new Kind<number>('stock');
const Reserve = message<{ order: string }, boolean>('Reserve');
const SoldOut = message('SoldOut');

stock.on(Reserve, async (item, { order }) => order !== '' && (await item.update((left = 0) => left - 1)) >= 0);
// @ts-expect-error: not the type of the reply
stock.on(Reserve, () => 1);
orders.on(SoldOut, (order) => order.delete()).timer('unpaid', async (order) => (await order.get())?.placed.getTime());

const app = express();
app.post('/:id', orders.nodeHandler('id', async (order, request: Request, response: Response) => {
  const isReserved: boolean = await order.call(stock, 'fig', Reserve({ order: order.key }));
  order.send(orders, order.key, SoldOut());
  // @ts-expect-error: not a message
  order.send(stock, 'fig', { order: order.key });
  response.json([isReserved, request.path]);
}));
attach(app.listen(0), [orders, stock]).closeAllConnections();

const hono = new Hono().get('/:id', (c) => orders.withEntity(c.req.raw, c.req.param('id'), async (order) => c.json((await order.get())?.items ?? [])));
attach(serve(hono), [orders]);

const fastify = Fastify();
fastify.get('/:id', orders.fastifyHandler('id', (order) => order.get()));
fastify.put('/:id', stock.fastifyHandler('id', (item, request: FastifyRequest<{ Body: number }>, reply: FastifyReply) => reply.send(item.set(request.body))));
attach(fastify.server, [orders]);
