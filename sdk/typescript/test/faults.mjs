// The program of faults.test.mjs.
import { existsSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import express from 'express';
import { attach, Kind, message } from 'funk-cluster';
import { WebSocketServer } from 'ws';

const [orders, wallets, rooms] = ['order', 'wallet', 'room'].map((name) => new Kind(name));
const MONTH = 30 * 86_400;
const [Pay, Settle] = [message('Pay'), message('Settle')];

/** Its first run names its node in a file, and hangs until that is killed. */
async function settle(order) {
  await order.call(wallets, order.key, Pay(10));
  const mark = join(process.env.MARKS, order.key);
  if (!existsSync(mark)) await new Promise(() => writeFileSync(mark, process.env.FUNK_NODE));
  order.set('paid');
}
wallets.on(Pay, (wallet, amount) => wallet.update((paid = 0) => paid + amount));
orders.on(Settle, settle).timer('settle', settle).job('settle', (job) => job.step('pay', () => settle(job)));
orders.timer('remind', (order) => order.update((count = 0) => count + 1)).job('bill', async (job) => {
  await job.sleep('month', { after: MONTH });
  job.set('billed');
});

const causes = {
  request: settle,
  message: (order) => order.send(orders, order.key, Settle()),
  timer: (order) => order.setTimer('settle', { after: 0 }),
  step: (order) => order.startJob('settle'),
  sleep: (order) => order.startJob('bill'),
  reminder: (order) => order.setTimer('remind', { after: MONTH }),
};
const app = express();
app.post('/order/:cause', orders.nodeHandler('cause', async (order, request, response) => response.end(await causes[order.key](order))));
for (const kind of [orders, wallets]) app.get(`/${kind.name}/:key`, kind.nodeHandler('key', async (entity, request, response) => response.json(await entity.get())));
app.get('/room/:name', rooms.nodeHandler('name', async (room, request, response) => response.json(await room.map('left').length())));

const server = attach(app.listen(process.env.PORT, '127.0.0.1'), [orders, wallets, rooms]);
new WebSocketServer({ server }).on('connection', (socket, request) => {
  const [, , name, user] = request.url.split('/');
  const { key, epoch } = rooms.ownership(request.headers, name);
  socket.on('error', () => {}).on('close', () => rooms.transaction(key, (room) => room.map('left').put(user, true), { epoch }));
});
