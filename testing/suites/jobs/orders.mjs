// The program of resuming.py. An order charges a card, and ships once the file `carrier-is-up` exists. Its value counts its shipments.
import { existsSync, openSync, writeSync } from 'node:fs';
import { createServer } from 'node:http';
import { Kind, attach } from 'funk-cluster';

const FOLDER = process.env.SHARED;
const log = openSync(`${FOLDER}/events`, 'a');
const note = (job, effect, id) => void writeSync(log, `\n${JSON.stringify([effect, job.key, id])}\n`);

async function ship(job, id) {
  if (!existsSync(`${FOLDER}/carrier-is-up`)) {
    note(job, 'refusal', id);
    throw new Error('the carrier is down');
  }
  job.set(((await job.get()) ?? 0) + 1);
  note(job, 'shipment', id);
}

async function serve(order, request, response) {
  if (request.method === 'POST') order.startJob('fulfil');
  response.end(String((await order.get()) ?? 0));
}

const orders = new Kind('strict', { strictJobs: true });
orders.job('fulfil', async (job) => {
  await job.step('charge', (id) => note(job, 'charge', id));
  await job.step('ship', (id) => ship(job, id), { attempts: 2, backoff: 0.02 });
});
const server = createServer(orders.nodeHandler((request) => request.url.split('/')[2], serve));
attach(server.listen(process.env.PORT, '127.0.0.1'), [orders]);
