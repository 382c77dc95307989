// A shop that never sells more than it has. docs/learning/typescript.md says how to run it.
//
// A checkout turns a cart into an order, which reserves its items. If one is sold out, or nobody pays in time, it releases them.
import { randomUUID } from 'node:crypto';
import { setTimeout } from 'node:timers/promises';
import express, { type NextFunction, type Request, type Response } from 'express';
import { attach, FunkError, Kind, message, type Entity } from 'funk-cluster';

const PAY_SECONDS = Number(process.env.PAY_SECONDS ?? 900);

export interface Order {
  user: string;
  items: string[];
  /** In milliseconds since 1970. */
  placed: number;
  parcel?: string;
  state: 'reserving' | 'unpaid' | 'paid' | 'shipped' | 'sold out' | 'expired';
}

// A user's cart has the user's key.
const users = new Kind<{ name: string }>('user', { state: 'inline' });
const carts = new Kind<string[]>('cart', { state: 'inline' });
const stock = new Kind<number>('stock', { state: 'inline' });
const orders = new Kind<Order>('order', { state: 'inline', strictJobs: true });
const byState = orders.index('state', (order) => [[order.state, order.placed]]);

const SignUp = message<{ name: string }, { id: string }>('SignUp');
const Identify = message<undefined, { name: string }>('Identify');
const Ended = message<{ order: string; state: Order['state'] }>('Ended');
const Place = message<{ user: string; items: string[] }>('Place');
const Reserve = message<{ order: string; line: number }>('Reserve');
const Release = message('Release');
const Reserved = message<{ line: number; isInStock: boolean }>('Reserved');

async function existing<T>(entity: Entity<T>): Promise<T> {
  const value = await entity.get();
  if (value === undefined) throw new FunkError(404, `there is no such ${entity.kind}`);
  return value;
}

users.on(SignUp, async (user, { name }) => {
  if ((await user.update((old = { name }) => old)).name !== name) throw new FunkError(409, 'this id is taken');
  return { id: user.key };
});
users.on(Identify, existing);
users.on(Ended, (user, ended) => user.log('orders').append(ended));

stock.on(Reserve, async (item, { order, line }) => {
  const left = (await item.get()) ?? 0;
  if (left > 0) item.set(left - 1);
  item.send(orders, order, Reserved({ line, isInStock: left > 0 }));
});
stock.on(Release, async (item) => void (await item.update((left = 0) => left + 1)));

orders.on(Place, (order, { user, items }) => {
  order.set({ user, items, placed: Date.now(), state: 'reserving' });
  order.startJob('fulfil');
});
orders.on(Reserved, async (order, { line, isInStock }) => {
  if (!(await order.signalJob('fulfil', `reserved:${line}`, isInStock))) throw new FunkError(409, 'the order has ended');
});
stock.onRejected(Reserved, async (item, { isInStock }) => {
  if (isInStock) await item.update((left = 0) => left + 1);
});

/** Stands for a call of the carrier, with an idempotency key. Returns the parcel's number. */
const ship = (id: string, signal: AbortSignal) => setTimeout(200, `parcel-${id}`, { signal });

// After a wait or a crash this starts again from its first line, and skips the steps that it has done.
orders.job('fulfil', async (order) => {
  const value = await existing(order);
  await order.updateOnce('reserve', () => {
    for (const [line, item] of value.items.entries()) order.send(stock, item, Reserve({ order: order.key, line }));
  });
  const reserved = [];
  for (const [line, item] of value.items.entries()) if (await order.waitFor<boolean>(`reserved:${line}`)) reserved.push(item);

  let state: Order['state'] = 'sold out';
  let parcel: string | undefined;
  if (reserved.length === value.items.length) {
    await order.updateOnce('bill', () => order.set({ ...value, state: 'unpaid' }));
    const isPaid = await order.waitFor<true>('payment', { after: PAY_SECONDS });
    if (isPaid) parcel = await order.step('ship', (id) => ship(id, order.signal));
    state = isPaid ? 'shipped' : 'expired';
  }

  // These changes are committed with the end of the job. The payment has changed the order, so the job reads it again.
  if (state !== 'shipped') for (const item of reserved) order.send(stock, item, Release());
  order.set({ ...(await existing(order)), state, parcel });
  order.send(users, value.user, Ended({ order: order.key, state }));
});

const app = express().use(express.json());

// This route has no key. The client chooses the id, so that its retry creates no second user.
app.post('/users', async (request, response) => {
  const { id, name } = request.body ?? {};
  if (typeof id !== 'string' || typeof name !== 'string') throw new FunkError(400, 'send an id and a name');
  response.status(201).json(await users.call(id, SignUp({ name })));
});

app.get('/users/:id', users.nodeHandler('id', async (user, request: Request, response: Response) => {
  const ended = await user.log('orders').last(1000);
  response.json({ ...(await existing(user)), orders: ended.map(({ value }) => value) });
}));

app.post('/carts/:user/items/:item', carts.nodeHandler('user', async (cart, request: Request<{ item: string }>, response: Response) => {
  response.json(await cart.update((items = []) => [...items, request.params.item]));
}));

app.post('/carts/:user/checkout', carts.nodeHandler('user', async (cart, request: Request, response: Response) => {
  const [items, order] = [await existing(cart), randomUUID()];
  const { name } = await cart.call(users, cart.key, Identify(undefined));
  cart.send(orders, order, Place({ user: cart.key, items }));
  cart.delete();
  response.status(202).json({ order, name });
}));

app.post('/stock/:item/deliveries', stock.nodeHandler('item', async (item, request: Request, response: Response) => {
  const count = request.body?.count;
  if (!Number.isSafeInteger(count) || count < 1) throw new FunkError(400, 'send a count');
  response.json(await item.update((left = 0) => left + count));
}));

app.get('/stock/:item', stock.nodeHandler('item', async (item, request: Request, response: Response) => response.json(await existing(item))));

app.get('/orders/:id', orders.nodeHandler('id', async (order, request: Request, response: Response) => response.json(await existing(order))));

// The oldest come first. This route has no key either, so any node answers.
app.get('/unpaid', async (request, response) => {
  const { entries, next } = await byState.find({ prefix: ['unpaid'], limit: 50, cursor: request.query.cursor?.toString(), values: true });
  response.json({ orders: entries.map(({ key, value }) => ({ id: key, ...value })), next });
});

app.post('/orders/:id/payment', orders.nodeHandler('id', async (order, request: Request, response: Response) => {
  const value = await existing(order);
  if (value.state !== 'unpaid') throw new FunkError(409, `the order is ${value.state}`);
  if (!(await order.signalJob('fulfil', 'payment', true))) throw new FunkError(409, 'the time to pay is over');
  order.set({ ...value, state: 'paid' });
  response.sendStatus(204);
}));

app.use((error: unknown, request: Request, response: Response, next: NextFunction) =>
  error instanceof FunkError && !response.headersSent ? response.status(error.status).send(error.message) : next(error),
);

attach(app.listen(Number(process.env.PORT), '127.0.0.1'), [users, carts, stock, orders]);
