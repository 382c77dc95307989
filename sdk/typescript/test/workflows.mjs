// The jobs of testing/suites/programs/workflow_scenarios.py.
import { once } from 'node:events';
import { get } from 'node:http';
import { setTimeout } from 'node:timers/promises';
import express from 'express';
import { GiveUp, JobFailed, Kind, attach } from 'funk-cluster';

const [MOMENT, DAY] = [0.05, 86_400];
const flows = new Kind('flow');

class Declined extends Error {
  constructor(status) {
    super(`declined with ${status}`);
    this.status = status;
  }

  get isForGood() {
    return this.status === 402;
  }
}

async function outside(job, name, id = '-', signal = job.signal) {
  const [response] = await once(get(`http://127.0.0.1:${process.env.OUTSIDE}/${job.key}/${name}/${id}`, { signal }).on('error', () => {}), 'response');
  if (response.resume().statusCode !== 200) throw new Declined(response.statusCode);
  return name;
}

/** Lets the test crash the nodes after a commit. */
async function marked(job, operation) {
  const result = await operation;
  await outside(job, 'point');
  return result;
}

const step = (job, name, policy) => job.step(name, (id) => outside(job, name, id), policy);
const call = (job, name, policy) => marked(job, step(job, name, policy));

async function isDeclined(operation) {
  try {
    return !(await operation);
  } catch (error) {
    if (error instanceof Declined && error.isForGood) return true;
    throw error;
  }
}

const scenarios = {
  async billing(job) {
    for (const [round, grace] of [MOMENT, DAY].entries()) {
      if (await isDeclined(call(job, `card-${round}`, { attempts: 2, backoff: MOMENT }))) {
        await call(job, `remind-${round}`);
        if (!(await marked(job, job.race(`grace-${round}`, { signals: ['paid'], timeout: { after: grace } })))) continue;
      }
      await call(job, 'receipt');
      return job.setResult(`paid in round ${round}`);
    }
    throw new GiveUp('unpaid');
  },
  async agent(job) {
    async function use(tool) {
      const output = await step(job, tool, { attempts: 5, backoff: MOMENT });
      await marked(job, job.updateOnce(`record-${tool}`, (flow) => flow.update((outputs = []) => [...outputs, output])));
    }
    await call(job, 'plan');
    await Promise.all(['search', 'read', 'flaky'].map(use));
    await call(job, 'ask');
    const decision = await marked(job, job.race('decision', { signals: ['approve', 'reject'], timeout: { after: DAY } }));
    if (decision?.name === 'approve') await call(job, 'act');
    job.setResult(`${(await job.get()).toSorted()}.`);
  },
  async caught(job) {
    if (await isDeclined(call(job, 'card'))) await call(job, 'backup');
    await marked(job, job.sleep('pause', { after: MOMENT }));
    await call(job, 'receipt');
  },
  async retried(job) {
    if (await isDeclined(call(job, 'flaky'))) {
      await marked(job, job.sleep('backoff', { after: MOMENT }));
      await call(job, 'flaky');
    }
    await job.sleep('pause', { after: MOMENT });
    await call(job, 'receipt');
  },
  async 'two-errors'(job) {
    const fail = (name, seconds) => job.step(name, () => setTimeout(seconds * 1000).then(() => Promise.reject(new Error(name))));
    const first = await Promise.all([fail('slow', 6 * MOMENT), fail('quick', 0)]).catch(({ message }) => message);
    await marked(job, job.step(`after-${first}`, (id) => outside(job, 'fallback', id)));
    await marked(job, job.sleep('pause', { after: 8 * MOMENT }));
  },
  unstorable: (job) => job.step('paid', async (id) => (await outside(job, 'paid', id)).repeat(200_000)).catch(() => call(job, 'backup')),
  async progress(job) {
    for (let number = 0; number < 4; number++) await step(job, `flaky-${number}`);
  },
  exhausted: (job) => call(job, 'card', { attempts: 3, backoff: MOMENT }),
  async unreadable(job) {
    await step(job, 'paid');
    if (await isDeclined(outside(job, 'old'))) await job.result('paid', { decode: BigInt }).finally(() => call(job, 'wrong'));
    await call(job, 'receipt');
  },
  async 'two-waits'(job) {
    if (await isDeclined(outside(job, 'old'))) await Promise.race([job.waitFor('approve'), job.waitFor('approve')]).finally(() => call(job, 'wrong'));
    await job.waitFor('approve', { after: 0 });
    await call(job, 'receipt');
  },
  async decision(job) {
    await call(job, 'ask');
    const winner = await marked(job, job.race('decision', { signals: ['approve', 'reject'], timeout: { after: DAY } }));
    await call(job, winner.value);
    await marked(job, job.waitFor('go'));
    await call(job, `final-${winner.name}`);
  },
  async deadline(job) {
    const hang = (id, signal) => outside(job, 'hang', id, signal);
    if (!(await marked(job, job.race('first', { steps: { hang }, timeout: { after: MOMENT } })))) await call(job, 'timeout');
    const winner = await marked(job, job.race('second', { signals: ['stop'], steps: { quick: (id) => outside(job, 'quick', id) } }));
    await job.sleep('pause', { after: MOMENT });
    await call(job, `won-${winner.value}`);
  },
  async beside(job) {
    await marked(job, Promise.all([job.waitFor('go'), step(job, 'ask').then(() => step(job, 'remind'))]));
    await call(job, 'receipt');
  },
  async stream(job) {
    for (let count = 0; count < 2; count++) {
      const event = await marked(job, job.nextEvent('item'));
      if (event === 'end') return;
      await call(job, event);
    }
    job.startJob('stream');
  },
  aborted: (job) => call(job, 'reserve').then(() => call(job, 'ship')),
  async parent(job) {
    await marked(job, job.updateOnce('start', (flow) => flow.startJob('child')));
    await call(job, `got-${await marked(job, job.waitForJob('join', flows, job.key, 'child'))}`);
  },
  child: (job) => call(job, 'child').then(() => job.setResult(7)),
};
for (const [name, run] of Object.entries(scenarios)) flows.job(name, (job) => outside(job, 'point').then(() => run(job)));

flows.onJobFailed(async (job) => {
  await outside(job, 'point');
  for (const name of ['ship', 'reserve']) {
    const id = await job.begun(name);
    if (id) await marked(job, job.step(`undo-${name}`, () => outside(job, `undo-${name}`, id)));
  }
});

const orders = {
  start: (flow, job, attempts) => flow.startJob(job, { attempts: Number(attempts), backoff: MOMENT, maxBackoff: MOMENT }),
  ensure: (flow, job) => flow.ensureJob(job),
  abort: (flow, job) => flow.abortJob(job, 'no longer wanted'),
  has: (flow, job) => flow.hasJob(job),
  signal: (flow, job, name) => flow.signalJob(job, name, name),
  event: (flow, job, name) => flow.sendEvent(job, 'item', name),
  unread: async (flow, job) => (await flow.takeUnreadSignals(job)).map(({ value }) => value),
};

const app = express();
app.get('/flows/:key/:job/result/-', flows.nodeHandler('key', async (flow, { params }, response) => {
  try {
    response.send((await flows.jobResult(params.key, params.job, { timeout: 5 })) ?? 'no result');
  } catch (error) {
    if (!(error instanceof JobFailed || error.name === 'TimeoutError')) throw error;
    response.send(error instanceof JobFailed ? error.message : 'running');
  }
}));
app.post('/flows/:key/:job/:verb/:name', flows.nodeHandler('key', async (flow, { params }, response) => {
  response.send(String((await orders[params.verb](flow, params.job, params.name)) ?? true));
}));
attach(app.listen(process.env.PORT, '127.0.0.1'), [flows]);
