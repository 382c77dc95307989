// Only compiled: the built declarations must fit those of the frameworks, and reject mistakes.
import { createServer } from 'node:http';
import express, { type Request, type Response } from 'express';
import { bytes, nodeHandler, transaction, withEntity, type Entity } from 'funk-cluster';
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
