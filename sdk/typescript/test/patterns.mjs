// The part of jobs.mjs with the manual's patterns for payments and for awaiting a job, and a job with versions.
import { readFileSync } from 'node:fs';
import { Kind, message } from 'funk-cluster';

const note = (entity, text) => entity.log('notes').append(text);
const refund = (sale, payment) => note(sale, `refunded ${payment}`);

export const sales = new Kind('sale', { strictJobs: true });
export const Paid = message('Paid');

sales.on(Paid, async (sale, payment) => {
  const payments = sale.map('payments');
  if (await payments.get(payment)) return; // A second delivery of the webhook.
  payments.put(payment, true);
  if (!(await sale.signalJob('checkout', 'paid', payment))) refund(sale, payment);
});
sales.onUnread((sale, { name, value }) => {
  if (name === 'paid') refund(sale, value); // Accepted, but the job has ended without it.
});

sales.job('checkout', async (job) => {
  const winner = await job.race('outcome', { signals: ['paid'], timeout: { after: 3600 } });
  if (winner) return job.step('deliver', () => note(job, `sold ${winner.value}`));
  await job.step('expire', () => note(job, 'timed out'));
  await job.sleep('release', { after: 3600 });
});

export const chats = new Kind('chat', { strictJobs: true });
const Ask = message('Ask');
chats.on(Ask, (chat) => chat.startJob('answer'));

/** The handler of a route without a key. */
export async function ask(request, response) {
  const key = String(request.query.chat);
  await chats.call(key, Ask(), { idempotencyKey: request.get('idempotency-key') });
  response.json(await chats.jobResult(key, 'answer', { timeout: 60 }));
}

chats.job('answer', async (job) => {
  await job.step('ask', () => note(job, 'asked'));
  job.setResult(await job.waitFor('model'));
});

const version = Number(readFileSync(process.env.VERSION_FILE, 'utf8'));

// Version 2 has cents in place of euros.
chats.job('quote', async (job) => {
  const options = { migrate: (version, euros) => 100 * euros };
  const price = await job.step('price', () => (version === 1 ? 3 : 300), options);
  await job.step('offer', () => note(job, 'offered'));
  await job.waitFor('accept');
  job.setResult([job.version, price, await job.result('price', options)]);
}, { version });
