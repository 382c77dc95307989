// The program that the rows about background work put behind the proxy. benches/src/background.rs is the same as an `App`.
import { createServer } from 'node:http';
import { json } from 'node:stream/consumers';
import { setTimeout } from 'node:timers/promises';
import { attach, Kind, message } from 'funk-cluster';

const STEADY_WAIT_MS = 200;
const STEADY_INTERVAL_SECONDS = 5;
const POOLED_WORK_MS = 40;
const WORKERS = 4;

const stats = { handled: 0, last: 0, begun: {} };

function record(name, due) {
  const now = Date.now();
  if (name === 'burst' || name === 'pooled') Object.assign(stats, { handled: stats.handled + 1, last: now });
  else (stats.begun[name] ??= []).push([due, now]);
}

// Each worker is the promise of its last task. All tasks take equally long, so they can be dealt out in turn.
const workers = Array.from({ length: WORKERS }, () => Promise.resolve());
let tasks = 0;

function useWorker() {
  const at = tasks++ % WORKERS;
  return (workers[at] = workers[at].then(() => setTimeout(POOLED_WORK_MS)));
}

const increment = (counter) => counter.update((count = 0) => count + 1);
const Note = message('note');
const counters = new Kind('counter', { state: 'inline' });

counters.on(Note, async (counter, { name, at }) => {
  if (name === 'pooled') await useWorker();
  record(name, at);
  await increment(counter);
});

for (const name of ['burst', 'steady', 'timer']) {
  counters.timer(name, async (counter) => {
    record(name, counter.plannedTime.getTime());
    if (name === 'steady') await setTimeout(STEADY_WAIT_MS);
    await increment(counter);
  });
}

for (const name of ['burst', 'job']) counters.job(name, (job, at) => record(name, Number(at)));

const obey = counters.nodeHandler(
  (request) => request.url.split('/')[2],
  async (counter, request, response) => {
    const { name, at = 0, send = [], timer, job } = await json(request);
    if (name === 'pooled' && send.length === 0) await useWorker();
    const after = (at - Date.now()) / 1000;
    for (const key of send) counter.send(counters, key, Note({ name, at }), after > 0 ? { after } : {});
    if (timer && name === 'steady') counter.setRepeatingTimer(name, { every: STEADY_INTERVAL_SECONDS });
    else if (timer) counter.setTimer(name, { at: new Date(at) });
    if (job) counter.startJob(`${name}:${at}`);
    await increment(counter);
    response.end();
  },
);

const server = createServer((request, response) => (request.url.startsWith('/counters/') ? obey(request, response) : response.end(JSON.stringify(stats))));
attach(server.listen(process.env.PORT, '127.0.0.1'), [counters]);
