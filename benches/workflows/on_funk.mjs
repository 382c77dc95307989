// The workflows of run.py, with the TypeScript SDK.
import { createServer } from 'node:http';
import { Kind, attach } from './sdk/dist/index.js';

const flows = new Kind('flow');
/** The request that waits for each job to get an event. It is in this process, because it has the job's key. */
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

const short = async (job) => job.setResult(await addUp(job, 5));
flows.job('short', short, { markSteps: false });
flows.job('marked', short);

flows.job('long', async (job, steps) => {
  const attempt = ++attempts;
  const sum = await addUp(job, Number(steps));
  for (;;) {
    const event = await job.nextEvent('wake');
    wakers.get(event)?.([sum, attempt]);
  }
});

async function run(flow, job) {
  flow.startJob(job);
  await flow.commit();
  return flows.jobResult(flow.key, job, { timeout: 120 });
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

const handler = flows.nodeHandler((request) => request.url.split('/')[2], async (flow, request, response) => {
  response.end(JSON.stringify(await (request.url.endsWith('/wake') ? wake(flow) : run(flow, request.url.split('?job=')[1] ?? 'short'))));
});
const server = createServer((request, response) => (request.url.startsWith('/flows/') ? handler(request, response) : response.end(String(actions))));
attach(server.listen(process.env.PORT, '127.0.0.1'), [flows]);
