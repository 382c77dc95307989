// The program of jobs.test.mjs. /KIND/KEY calls methods of an entity in one transaction, and responds with their results.
import express from 'express';
import { attach, JobFailed } from 'funk-cluster';
import { books, callKind, pages } from './families.mjs';
import { queues } from './limited.mjs';
import { pay, reverting, seats, sellers } from './once.mjs';
import { ask, chats, Paid, sales } from './patterns.mjs';
import { accounts } from './replays.mjs';
import { guarded, lenient, trials } from './tries.mjs';
import { parcels } from './unobserved.mjs';

const kinds = [trials, guarded, lenient, parcels, sellers, reverting, seats, accounts, queues, sales, chats, books, pages];
const app = express().use(express.json({ strict: false }));
app.post('/ask', ask);
app.post('/kinds', callKind);
app.post('/pay', pay);
app.post('/webhook', async ({ body: [key, payment] }, response) => response.end(await sales.call(key, Paid(payment))));
for (const kind of kinds) {
  app.post(`/${kind.name}/:key`, kind.nodeHandler('key', async (entity, request, response) => {
    const results = [];
    for (const [method, ...parameters] of request.body) results.push(await entity[method](...parameters));
    response.json(results);
  }));
  app.get(`/${kind.name}/:key/notes`, kind.nodeHandler('key', async (entity, request, response) => {
    response.json((await entity.log('notes').last(100)).map(({ value }) => value));
  }));
  app.get(`/result/${kind.name}`, async ({ query: { key, job } }, response) => {
    const outcome = kind.jobResult(key, job, { timeout: 20 }).catch((error) => (error instanceof JobFailed ? { failed: error.message } : Promise.reject(error)));
    response.json((await outcome) ?? null);
  });
}
attach(app.listen(process.env.PORT, '127.0.0.1'), kinds);
