// `npm run test:shop` runs this under `funk dev --chaos`.
import assert from 'node:assert/strict';
import { randomUUID } from 'node:crypto';
import { after, test } from 'node:test';
import { setTimeout } from 'node:timers/promises';
import { isDeepStrictEqual } from 'node:util';
import { FunkError } from 'funk-cluster';
import { Cluster } from 'funk-cluster/testing';
import type { Order } from './shop.js';

const BUYERS = 4;
/** Each delivery has fewer of the second item than its buyers want. */
const DELIVERY = [BUYERS, BUYERS - 1];
const SETTLE_TIMEOUT_MS = 120_000;

const cluster = Cluster.attach();
const { client } = cluster;
// Fails if a job has left a signal unread.
after(() => cluster.stop());

/** Polls until the result is as expected, and returns it. */
async function eventually<T>(look: () => Promise<T>, holds: (found: T) => boolean): Promise<T> {
  for (const deadline = Date.now() + SETTLE_TIMEOUT_MS; ; await setTimeout(250)) {
    const found = await look();
    if (holds(found)) return found;
    assert.ok(Date.now() < deadline, `it stays ${JSON.stringify(found)}`);
  }
}

const unless = (status: number) => (error: unknown) => assert.ok(error instanceof FunkError && error.status === status, error as Error);
const stateOf = (order: string) => client.get<Order>(`/orders/${order}`).then(({ state }) => state, unless(404));

async function unpaidOrders(): Promise<string[]> {
  const found = [];
  for (let cursor: string | undefined = ''; cursor !== undefined; ) {
    const page: { orders: (Order & { id: string })[]; next?: string } = await client.get(`/unpaid?cursor=${cursor}`);
    for (const { state } of page.orders) assert.equal(state, 'unpaid');
    found.push(...page.orders.map(({ id }) => id));
    cursor = page.next;
  }
  return found;
}

test('each item is shipped or in stock, each order ends once, and the unpaid ones are listed', async (t) => {
  const items = DELIVERY.map(() => randomUUID());
  const buyers = Array.from({ length: BUYERS }, () => ({ id: randomUUID(), orders: [] as string[] }));
  const [paid, listed] = [new Set<string>(), new Set<string>()];
  for (const { id } of buyers) assert.deepEqual(await client.post('/users', { id, name: `name of ${id}` }), { id });

  async function buy({ id, orders }: (typeof buyers)[number], pays: boolean) {
    for (const [at, item] of items.entries()) assert.deepEqual(await client.post(`/carts/${id}/items/${item}`), items.slice(0, at + 1));
    const { order, name } = await client.post<{ order: string; name: string }>(`/carts/${id}/checkout`);
    assert.equal(name, `name of ${id}`);
    orders.push(order);
    await eventually(() => stateOf(order), (state) => state !== undefined && state !== 'reserving');
    // An order never becomes unpaid again, so one that is missing must have ended.
    if ((await unpaidOrders()).includes(order)) listed.add(order);
    else assert.notEqual(await stateOf(order), 'unpaid');
    if (!pays) return;
    await client.post(`/orders/${order}/payment`).then(() => paid.add(order), unless(409));
    if (paid.has(order)) assert.ok(listed.has(order) && !(await unpaidOrders()).includes(order));
  }

  let deliveries = 0;
  while (deliveries < 3 || (await cluster.status()).rounds < 2) {
    for (const [at, item] of items.entries()) await client.post(`/stock/${item}/deliveries`, { count: DELIVERY[at] });
    deliveries++;
    await Promise.all(buyers.map((buyer, at) => buy(buyer, at > 0 || deliveries % 2 === 0)));
  }

  const states = new Set<string>();
  for (const { id, orders } of buyers) {
    const user = () => client.get<{ orders: { order: string; state: string }[] }>(`/users/${id}`);
    const ended = (await eventually(user, (found) => found.orders.length >= orders.length)).orders;
    assert.deepEqual(ended.map(({ order }) => order).sort(), orders.toSorted());
    for (const { order, state } of ended) {
      assert.equal(state === 'shipped', paid.has(order), `${order} is ${state}`);
      states.add(state);
    }
  }
  const expected = DELIVERY.map((count) => count * deliveries - paid.size);
  assert.ok(expected.every((left) => left >= 0), 'more was sold than delivered');
  await eventually(() => Promise.all(items.map((item) => client.get(`/stock/${item}`))), (left) => isDeepStrictEqual(left, expected));
  const own = new Set(buyers.flatMap(({ orders }) => orders));
  assert.deepEqual((await unpaidOrders()).filter((order) => own.has(order)), []);
  assert.ok(states.has('shipped') && states.has('sold out'));
  t.diagnostic(`${deliveries * BUYERS} orders (${[...states].join(', ')}), ${paid.size} paid, ${(await cluster.status()).faults} faults`);
});
