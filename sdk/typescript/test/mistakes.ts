// Planted type mistakes. tsc fails if the line after any `@ts-expect-error` compiles. types.ts has the correct forms.
import { attach, attachFetch, bytes, Kind, message, structured, text, type Entity, type Job } from 'funk-cluster';

type Order = { items: string[]; placed: Date };
const orders = new Kind<Order>('order', { codec: structured });
const stock = new Kind<number>('stock', { key: Number });
const Reserve = message<{ count: number }, boolean>('Reserve');
const SoldOut = message('SoldOut');
const byItem = orders.index('item', ({ items, placed }) => items.map((item) => [item, placed]));
declare const order: Entity<Order>;
declare const item: Entity<number>;
declare const job: Job<Order>;
declare function expect<T>(value: T): void;

// Kinds
// @ts-expect-error: the codec is for another type
new Kind<number>('count', { codec: text });
// @ts-expect-error: the migration returns another type
new Kind<number>('count', { version: 2, migrate: () => 'one' });
// @ts-expect-error: the key is checked, and not converted
new Kind('count', { key: (key) => key.length > 0 });
// @ts-expect-error: there is no such mode
new Kind('count', { state: 'inlined' });

// Values and collections
// @ts-expect-error: not a number
item.set('1');
// @ts-expect-error: a field is missing
order.set({ items: [] });
// @ts-expect-error: there may be no value
expect<Order>(await order.get());
// @ts-expect-error: the field is misspelt
expect((await order.get())?.itmes);
// @ts-expect-error: not synchronous
void item.update(async () => 1);
// @ts-expect-error: the row is not bytes
item.map('rows', bytes).put('a', 'text');
// @ts-expect-error: a snapshot cannot change
item.snapshot.log('log').append(1);
// @ts-expect-error: the entries are text
for await (const { value } of orders.tail('a', 'log', { codec: text })) expect<number>(value);
// @ts-expect-error: the transaction returns a number
expect<string>(await stock.transaction('1', (entity) => entity.update(() => 1)));

// Messages and replies
// @ts-expect-error: the field is not a number
Reserve({ count: '1' });
// @ts-expect-error: the data is missing
Reserve();
// @ts-expect-error: not a message
order.send(stock, '1', { count: 1 });
// @ts-expect-error: a type of message is not a message
order.send(stock, '1', SoldOut);
// @ts-expect-error: the handler returns another reply
stock.on(Reserve, () => 1);
// @ts-expect-error: the handler returns no reply
stock.on(Reserve, async () => {});
// @ts-expect-error: the handler expects another message
stock.on(Reserve, (entity, data: { amount: number }) => data.amount > 0);
// @ts-expect-error: the handler expects another kind
stock.on(SoldOut, (entity: Entity<Order>) => entity.delete());
// @ts-expect-error: the reply is a boolean
expect<number>(await order.call(stock, '1', Reserve({ count: 1 })));
// @ts-expect-error: this message has no reply
expect<boolean>(await stock.call('1', SoldOut()));
// @ts-expect-error: the codec is for other data
message<number>('Count', { codec: bytes });
// @ts-expect-error: the codec is for another reply
message<string, number>('Count', { replyCodec: text });
// @ts-expect-error: the rejected message has no such field
orders.onRejected(Reserve, (entity, data) => data.amount);

// Indexes
// @ts-expect-error: the value has no such field
orders.index('state', (value) => [value.state]);
// @ts-expect-error: not an array of terms
orders.index('first', (value) => String(value.items[0]));
// @ts-expect-error: an object is not a term
orders.index('all', (value) => [value]);
// @ts-expect-error: the items are swapped
await byItem.find({ equal: [new Date(), 'fig'] });
// @ts-expect-error: not a date
await orders.index('placed', ({ placed }) => [placed]).find({ from: 'today' });
// @ts-expect-error: the values were not read
expect((await byItem.find()).entries[0]?.value.items);

// Timers and steps
// @ts-expect-error: a number does not say whether it is a time or a delay
order.setTimer('unpaid', 60);
// @ts-expect-error: only a job has steps
orders.timer('unpaid', (entity) => entity.step('a', () => 1));
// @ts-expect-error: the step returns a string
expect<number>(await job.step('a', async (id) => id));
// @ts-expect-error: the codec is for another result
await job.step('a', () => 1, text);
// @ts-expect-error: only a step with a timeout gets a signal
await job.step('a', (id: string, signal: AbortSignal) => signal.aborted);
// @ts-expect-error: the migration returns another type
await job.step('a', () => 1, { migrate: () => 'one' });
// @ts-expect-error: neither a decision nor a delay
await job.step('a', () => 1, { retry: () => 'later' });
// @ts-expect-error: the name of a limit is no limit
await job.step('a', () => 1, { limit: 'mail' });
// @ts-expect-error: the step of a race has no action
await job.race('a', { steps: { first: { timeout: 1 } } });
// @ts-expect-error: not an order
await job.updateOnce('a', (entity) => entity.set(1));
// @ts-expect-error: it may have timed out
expect<number>(await job.waitFor<number>('payment', { after: 1 }));

// Servers
// @ts-expect-error: the handler returns no Response
orders.fetchHandler('id', (entity) => entity.get());
// @ts-expect-error: the handler returns no Response
orders.honoHandler('id', (entity) => entity.get());
// @ts-expect-error: a function is not a server
attach(() => new Response(), [orders]);
// @ts-expect-error: a name is not a kind
attachFetch(['order']);
