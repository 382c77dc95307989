// The workflows of run.py, with the TypeScript SDK.
import { createServer } from 'node:http';
import { Kind, Limit, attach } from './sdk/dist/index.js';

const flows = new Kind('flow');
/** A kind with a handler of failures has marks. */
const marked = new Kind('marked').onJobFailed(() => {});
const tenants = new Limit('tenants', { concurrency: 100, perKey: 1 });
/** The step of the first queued job waits for this. */
const gate = Promise.withResolvers();
/** The request that waits for each job to get an event, or to run its step. It is in this process, because it has the job's key. */
const wakers = new Map();
let actions = 0;
let attempts = 0;

function act(number) {
  actions++;
  return number;
}

async function addUp(job, steps) {
  let sum = 0;
  for (let number = 1; number <= steps; number++) sum += await job.step(`add-${number}`, () => act(number));
  return sum;
}

flows.job('short', (job) => addUp(job, 5));
marked.job('marked', (job) => addUp(job, 5));

flows.job('long', async (job, steps) => {
  const attempt = ++attempts;
  const sum = await addUp(job, Number(steps));
  for (;;) {
    const event = await job.nextEvent('wake');
    wakers.get(event)?.([sum, attempt]);
  }
});

flows.job('queued', (job) => job.step('call', () => gate.promise, { limit: tenants.key('busy') }));
flows.job('probe', (job) => job.step('call', () => wakers.get(job.key)?.(true), { limit: tenants.key(job.key) }));

function queue(flow, count) {
  for (let number = 0; number < count; number++) flow.startJob(`queued:${number}`);
  return true;
}

async function probe(flow) {
  const begun = Promise.withResolvers();
  wakers.set(flow.key, begun.resolve);
  flow.startJob('probe');
  await flow.commit();
  return begun.promise.finally(() => wakers.delete(flow.key));
}

async function run(request, response) {
  const [, , key, target] = request.url.split('/');
  const [, job = 'short'] = target.split('=');
  response.end(JSON.stringify(await (job === 'marked' ? marked : flows).run(key, job, null, { timeout: 120 })));
}

async function wake(flow) {
  const woken = Promise.withResolvers();
  const [job, event] = [`long:${flow.key}`, crypto.randomUUID()];
  wakers.set(event, woken.resolve);
  flow.ensureJob(job);
  await flow.sendEvent(job, 'wake', event);
  await flow.commit();
  return woken.promise.finally(() => wakers.delete(event));
}

const routes = { wake, queue, probe };
const handler = flows.nodeHandler((request) => request.url.split('/')[2], async (flow, request, response) => {
  // A route has at most one parameter.
  const [route, , argument] = request.url.split('/')[3].split(/[?=]/);
  response.end(JSON.stringify(await routes[route](flow, argument)));
});
const server = createServer((request, response) => {
  if (request.url === '/open') gate.resolve();
  if (request.url.split('/')[3]?.startsWith('run')) return run(request, response).catch((error) => response.writeHead(503).end(String(error)));
  return request.url.startsWith('/flows/') ? handler(request, response) : response.end(String(actions));
});
attach(server.listen(process.env.PORT, '127.0.0.1'), [flows, marked]);
