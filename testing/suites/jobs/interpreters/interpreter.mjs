// Runs the programs of ../scenario.py with the TypeScript SDK, and logs the events of ../history.py. It also runs on the SDK of the last release.
import { appendFileSync, existsSync, openSync, readFileSync, statSync, writeSync } from 'node:fs';
import { createServer } from 'node:http';
import { json } from 'node:stream/consumers';
import { setTimeout as sleep } from 'node:timers/promises';
import { inspect } from 'node:util';
import * as funk from 'funk-cluster';

const { GiveUp, Kind, attach, message } = funk;
const FOLDER = process.env.SHARED;
const RELEASE = Number(process.env.RELEASE);
const [BACKOFF, MAX_BACKOFF] = [0.02, 0.5];
const [DELAY_MS, POLL_INTERVAL_MS] = [100, 50];

const log = openSync(`${FOLDER}/events`, 'a');
let tokens = 0;
const newToken = () => `${process.pid}-${tokens++}`;

const tracing = process.env.SPANS && (await import('@opentelemetry/api'));
if (tracing) {
  const { NodeTracerProvider } = await import('@opentelemetry/sdk-trace-node');
  const onEnd = ({ attributes }) => 'funk.step' in attributes && note({ key: attributes['funk.key'] }, 'span', { attributes });
  new NodeTracerProvider({ spanProcessors: [{ onStart() {}, onEnd }] }).register();
}

const [Credit, Statement] = [message('Credit'), message('Statement')];
const banks = new Kind('bank');
banks.on(Credit, async (bank, text) => void (await bank.update((texts = []) => [...texts, text])));
banks.on(Statement, async (bank) => (await bank.get()) ?? []);

const helpers = new Kind('helper').job('help', async (job, { scope, name, timeout, end }) => {
  const token = await job.step('token', newToken);
  note(job, 'child', { scope, name, token });
  if (timeout) await job.sleep('pause', { after: timeout });
  if (end === 'give_up' || end === 'keep') throw new GiveUp(end);
  if (end === 'hang') await job.waitFor('nothing');
  return token;
});
helpers.onJobFailed(async (job, reason) => (reason === 'keep' ? job.keepSteps() : note(job, 'undone', { token: await job.result('token') })));

class Declined extends Error {
  // No stored copy can have this.
  #private;

  static isOriginal(error) {
    return #private in error;
  }
}

function note(flow, type, fields) {
  writeSync(log, `\n${JSON.stringify({ key: flow.key, type, time: Date.now() / 1000, ...fields }, (_, value) => value ?? null)}\n`);
}

/** Logs an event, and appends it to the ledger. */
function record(flow, type, fields, entry = newToken()) {
  note(flow, type, { entry, ...fields });
  flow.log('ledger').append(entry);
  return entry;
}

/** A counter is in a row, or else it is the entity's value. It is the sum of two fields. */
const load = async (flow, row) => ({ adds: 0, rewrites: 0, ...(await (row ? flow.map('rows').get(row) : flow.get())) });
const store = (flow, row, counter) => (row ? flow.map('rows').put(row, counter) : flow.set(counter));
const sum = ({ adds, rewrites }) => adds + rewrites;

async function increment(flow, row) {
  const counter = await load(flow, row);
  store(flow, row, { ...counter, adds: counter.adds + 1 });
  return sum(counter);
}

/** How often any process has called this with these names before. */
function countRun(...names) {
  const file = `${FOLDER}/${names.join(' ')}`;
  const count = statSync(file, { throwIfNoEntry: false })?.size ?? 0;
  appendFileSync(file, '.');
  return count;
}

const programOf = (flow) => JSON.parse(readFileSync(`${FOLDER}/${flow.key}.json`, 'utf8'))[RELEASE - 1];
const jobOf = (flow) => programOf(flow).variant;
const policy = (attempts) => ({ backoff: BACKOFF, maxBackoff: MAX_BACKOFF, ...(attempts && { attempts }) });

function limitOf({ name, concurrency, per_key: perKey, rate }, key) {
  const limit = new funk.Limit(name, { concurrency, perKey, rate });
  return key ? limit.key(key) : limit;
}

function describe(error) {
  let text = error instanceof Declined || error instanceof GiveUp ? error.message : inspect(error);
  if (error.name === 'TimeoutError' || error.name === 'AbortError') text = error.message;
  if (error instanceof funk.StepTimeout) text = 'timeout';
  if (error instanceof funk.StepConflict) text = 'conflict';
  return { error: text, gives_up: error instanceof GiveUp, is_original: Declined.isOriginal(error), class: `${error.constructor.name} ${error.name}` };
}

const members = (error) => (error instanceof AggregateError ? error.errors.flatMap(members) : [error]);

function errorOf(how, token) {
  if (how === 'time_out' || how === 'cancel') return new DOMException(token, how === 'cancel' ? 'AbortError' : 'TimeoutError');
  return how === 'give_up' ? new GiveUp(token) : new Declined(token);
}

function hang(signal) {
  signal.throwIfAborted();
  return new Promise((_, reject) => signal.addEventListener('abort', () => reject(signal.reason)));
}

class Attempt {
  #token = newToken();
  #scope;
  /** The operation that has thrown each error. */
  #thrown = new Map();

  constructor(job) {
    this.job = job;
    this.program = programOf(job);
  }

  note(type, fields) {
    note(this.job, type, { attempt: this.#token, ...fields });
  }

  record(type, fields) {
    return record(this.job, type, { attempt: this.#token, ...fields });
  }

  async run(reason) {
    const { job, program } = this;
    const isFailure = reason !== undefined;
    this.note('start', { release: RELEASE, version: job.version });
    if (isFailure) {
      const [run, ids] = [await job.result('open'), {}];
      for (const name of program.steps) ids[name] = await job.begun(name);
      this.note('begun', { reason, run, ids });
      if (program.foreign) return;
    }
    this.#scope = await job.updateOnce(isFailure ? 'open-failure' : 'open', () => this.record('open', { is_failure: isFailure }));
    this.note('scope', { scope: this.#scope });
    try {
      await this.block(isFailure ? program.failed : program.job);
    } catch (error) {
      for (const member of members(error)) this.note('raise', { name: this.#thrown.get(member), gives_up: member instanceof GiveUp });
      throw error;
    }
    if (isFailure && program.keeps) await job.keepSteps();
    this.record('return');
  }

  async block(operations) {
    for (const operation of operations) {
      if (operation.op === 'give_up') throw new GiveUp('the program gives up');
      if (operation.op === 'fail') {
        if (countRun(this.#scope, operation.name) === 0) throw new Error('the program fails');
      } else if (operation.op === 'branch') {
        await this.block(((await this.read(operation)) % 2 ? operation.otherwise : operation.body) ?? []);
      } else if (operation.op === 'while') {
        for (let count; (count = await this.read(operation)) < operation.rounds.length; ) await this.block(operation.rounds[count]);
      } else if (operation.op === 'for') {
        for (const round of operation.rounds.slice(await this.read(operation))) await this.block(round);
      } else if (operation.op === 'catch') {
        await this.catch(operation);
      } else if (operation.op === 'parallel') {
        await this.parallel(operation);
      } else if (operation.op === 'effect') {
        await this.effect(operation);
      } else if (operation.op === 'rewrite') {
        await this.rewrite(operation);
      } else if (operation.unawaited) {
        this.note('call', { operation });
        void this.perform(operation);
      } else if (!(await this.call(operation))) {
        await this.block(operation.otherwise ?? []);
      }
    }
  }

  row({ row }) {
    return row && `${this.#scope} ${row}`;
  }

  async copy(operation) {
    const counter = await load(this.job, this.row(operation));
    this.note('read', { name: operation.name, row: operation.row, value: sum(counter) });
    return counter;
  }

  async read(operation) {
    return sum(await this.copy(operation));
  }

  async rewrite(operation) {
    const [row, counter] = [this.row(operation), await this.copy(operation)];
    await this.block(operation.body);
    store(this.job, row, { ...counter, rewrites: counter.rewrites + 1 });
    this.record('effect', { operation, count: null });
    if (!operation.again) return;
    await this.block(operation.again);
    store(this.job, row, { ...counter, rewrites: counter.rewrites + 2 });
    this.record('effect', { operation: { ...operation, name: `${operation.name}-again` }, count: null });
  }

  async catch({ body, handler, raises }) {
    try {
      await this.block(body);
    } catch (error) {
      if (!this.isCatchable(error)) throw error;
      await this.block(handler);
      if (raises) throw error;
    }
  }

  isCatchable(error) {
    return members(error).every((member) => this.#thrown.has(member) && !(member instanceof GiveUp));
  }

  async parallel({ branches, group }) {
    const ends = await Promise.allSettled(branches.map((branch) => this.block(branch)));
    const errors = ends.filter(({ status }) => status === 'rejected').map(({ reason }) => reason);
    if (errors.length === 0) return;
    throw group && errors.every((error) => this.isCatchable(error)) ? new AggregateError(errors, 'branches have failed') : errors[0];
  }

  async effect(operation) {
    const { job } = this;
    const { how, name } = operation;
    const credit = Credit(`${this.#scope} ${name}`);
    if (how === 'write') this.record('effect', { operation });
    else if (how === 'add') this.record('effect', { operation, count: await increment(job, this.row(operation)) });
    else this.note('effect', { operation });
    if (how === 'send' || how === 'commit') job.send(banks, job.key, credit);
    if (how === 'call' || how === 'commit' || operation.commits) {
      await (how === 'call' ? job.call(banks, job.key, credit) : job.commit());
      this.note('done', { name });
    }
  }

  /** Returns false after a timeout. */
  async call(operation) {
    const { name } = operation;
    this.note('call', { operation });
    try {
      const result = await this.perform(operation);
      const winner = operation.op === 'race' ? result : result && { name, value: result };
      this.note('outcome', { name, winner: winner?.name, value: winner?.value });
      return winner !== undefined;
    } catch (error) {
      this.#thrown.set(error, name);
      this.note('outcome', { name, ...describe(error) });
      throw error;
    }
  }

  perform(operation) {
    const { job } = this;
    const { name, signals, events } = operation;
    const timeout = operation.timeout && { after: operation.timeout };
    const action = (step) => (id, signal) => this.act(step, id, signal);
    switch (operation.op) {
      case 'step':
        return job.step(name, action(operation), this.options(operation));
      case 'update':
        return job.updateOnce(name, () => this.act(operation));
      case 'restart':
        return job.updateOnce(name, () => this.restart());
      case 'child':
        return job.run(name, ...this.task(operation), { timeout: operation.deadline }).catch((error) => (error instanceof funk.JobFailed ? 'failed' : Promise.reject(error)));
      case 'sleep':
        return job.sleep(name, timeout);
      case 'wait':
        return job.waitFor(name, timeout);
      case 'event':
        return job.nextEvent(name, timeout);
    }
    const steps = operation.steps.map((step) => [step.name, { action: action(step), ...this.options(step) }]);
    const children = (operation.children ?? []).map((child) => [child.name, job.child(...this.task(child))]);
    return job.race(name, { signals, events, steps: Object.fromEntries([...steps, ...children]), timeout });
  }

  task(child) {
    return [helpers, this.job.key, 'help', { ...child, scope: this.#scope }];
  }

  options({ attempts, timeout, retry, migrate, limit, key }) {
    return {
      ...(attempts && policy(attempts)),
      ...(timeout && { timeout }),
      ...(retry && { retry: (_, number) => number < retry && BACKOFF }),
      ...(limit && { limit: limitOf(limit, key) }),
      ...(migrate && { migrate: (version, old) => `${old}<${version}` }),
    };
  }

  restart() {
    if (countRun(this.job.key, 'restart') === 0) {
      this.record('restart');
      this.job.startJob(jobOf(this.job), policy(this.program.attempts));
    }
    return 'done';
  }

  /** Only `hang` heeds the signal, so a try that has lost or timed out may still use the entity. */
  async act({ name, tries }, id, signal) {
    const { job } = this;
    const token = newToken();
    tracing?.trace.getActiveSpan()?.setAttribute('token', token);
    this.note('try', { name, token, id, number: id && job.tryNumber });
    const effects = tries[Math.min(countRun(this.#scope, name), tries.length - 1)].split(' ');
    const how = effects.pop();
    for (const effect of effects) {
      if (effect === 'write') this.record('write', { token });
      if (effect === 'add') this.record('write', { token, count: await increment(job) });
      if (effect === 'delay') await sleep(DELAY_MS);
      if (effect === 'commit') {
        this.note('commit', { token });
        await job.commit();
        this.note('committed', { token });
      }
      if (effect === 'hold') {
        this.note('hold', { token });
        while (!existsSync(`${FOLDER}/${token}`)) await sleep(POLL_INTERVAL_MS);
      }
    }
    this.note('end', { token, how });
    if (how === 'hang') await hang(signal);
    if (how !== 'return') throw errorOf(how, token);
    return token;
  }
}

const commands = {
  start: (flow) => flow.startJob(jobOf(flow), policy(programOf(flow).attempts)),
  ensure: (flow) => flow.ensureJob(jobOf(flow), policy(programOf(flow).attempts)),
  signal: (flow, name, value) => flow.signalJob(jobOf(flow), name, value),
  event: (flow, name, value) => flow.sendEvent(jobOf(flow), name, value),
  abort: (flow) => flow.abortJob(jobOf(flow), 'an order has aborted it'),
  cancel: (flow) => flow.cancelJob(jobOf(flow)),
  expire: (flow) => flow.setExpiry({ after: 0 }),
  persist: (flow) => flow.cancelExpiry(),
  resume: (flow) => flow.resumeJob(jobOf(flow)),
  take: async (flow) => (await flow.takeUnreadSignals(jobOf(flow))).map(({ value }) => value),
};

async function serve(flow, request, response) {
  const [order, entry, replies] = [await json(request), newToken(), []];
  const hasJob = await flow.hasJob(jobOf(flow));
  const ledger = (await flow.log('ledger').last(1000)).map(({ value }) => value);
  const count = order.length > 0 && { count: await increment(flow) };
  for (const [verb, name] of order.map((command) => command.split(' '))) replies.push(await commands[verb](flow, name, `${entry}.${replies.length}`));
  const credits = programOf(flow).has_bank ? await flow.call(banks, flow.key, Statement()).catch(() => null) : [];
  record(flow, 'order', { do: order, replies, has_job: hasJob, release: RELEASE, credits, ...count }, entry);
  response.end(JSON.stringify([...ledger, entry]));
}

function kind(name, { isStrict = false, handlesFailures = false, handlesUnread = false, markSteps = true } = {}) {
  const flows = new Kind(name, { strictJobs: isStrict });
  for (const [variant, version] of Object.entries({ work: RELEASE, threads: RELEASE, unversioned: 1 })) {
    flows.job(variant, (job) => new Attempt(job).run(), { version, markSteps });
  }
  if (handlesFailures) flows.onJobFailed((job, reason) => new Attempt(job).run(reason));
  if (handlesUnread) flows.onUnread((flow, { value }) => void record(flow, 'unread', { value }));
  return flows;
}

const kinds = [
  kind('plain'),
  kind('strict', { isStrict: true }),
  kind('compensated', { handlesFailures: true }),
  kind('complete', { isStrict: true, handlesFailures: true, handlesUnread: true }),
  kind('unmarked', { handlesFailures: true, markSteps: false }),
];
const handlers = new Map(kinds.map((flows) => [flows.name, flows.nodeHandler((request) => request.url.split('/')[2], serve)]));
const notFound = (_, response) => response.writeHead(404).end();
const server = createServer((request, response) => (handlers.get(request.url.split('/')[1]) ?? notFound)(request, response));
attach(server.listen(process.env.PORT, '127.0.0.1'), [banks, helpers, ...kinds]);
