// The program of releases.test.mjs. It has several releases, of which one gets all requests. /KIND/KEY/ACTION runs an action with the request's JSON.
import { createServer } from 'node:http';
import express from 'express';
import { attach, json, Kind, message } from 'funk-cluster';
import { z } from 'zod';

const migrate = (version, { balance }) => ({ cents: balance });
const VERSIONS = { old: {}, first: { version: 2, migrate, revert: ({ cents }) => ({ balance: cents }) }, second: { version: 2, migrate } };

let current = 'old';

function release(name) {
  const field = name === 'old' ? 'balance' : 'cents';
  const schema = z.object({ name: z.string(), ...(name !== 'old' && { email: z.string().optional() }) });
  const Profile = { encode: json.encode, decode: (stored) => schema.parse(json.decode(stored)) };
  const [accounts, profiles] = [new Kind('account', VERSIONS[name]), new Kind('profile', { codec: Profile })];
  const Deposit = message('Deposit', VERSIONS[name]);
  const deposit = async (account, amount) => (await account.update((old) => ({ [field]: (old?.[field] ?? 0) + amount })))[field];
  accounts.on(Deposit, (account, data) => deposit(account, data[field]));
  accounts.job('await', async (job) => {
    const amount = await job.waitFor('amount');
    await job.updateOnce('deposit', (account) => deposit(account, amount));
  });
  profiles.job('rename', async (job, how) => {
    const profile = await job.get();
    profile.name = 'changed';
    await job.step('step', () => {});
    if (how === 'set') job.set(profile);
  });

  const actions = {
    get: (entity) => entity.get(),
    set: (entity, value) => entity.set(value),
    setAndDelete: (entity, value) => void [entity.set(value), entity.delete()],
    async setThrice(entity, values) {
      entity.set(values[0]);
      const first = entity.get();
      entity.set(values[1]);
      await first;
      entity.set(values[2]);
      return first;
    },
    deposit,
    sendDeposit: (account, amount) => account.send(accounts, account.key, Deposit({ [field]: amount }), { after: 0.2 }),
    start: (entity, job) => entity.startJob(job, { attempts: 1 }),
    signal: (account, amount) => account.signalJob('await', 'amount', amount),
    async result(entity, job) {
      await (entity.kind === 'account' ? accounts : profiles).jobResult(entity.key, job, { timeout: 60 });
    },
    async merge(profile, fields) {
      const rows = profile.map('rows', Profile);
      profile.set({ ...(await profile.get()), ...fields });
      rows.put('row', { ...(await rows.get('row')), ...fields });
    },
    both: async (profile) => [await profile.get(), await profile.map('rows', Profile).get('row')],
    /** Changes the value or a row in place, and then does what `then` names. */
    async change(profile, [what, then]) {
      const rows = profile.map('rows', Profile);
      const store = (value) => (['row', 'range', 'put'].includes(what) ? rows.put('row', value) : profile.set(value));
      function written(value = { name: 'written' }) {
        store(value);
        return value;
      }
      const reads = { value: () => profile.get(), updated: () => profile.update((old) => old), row: () => rows.get('row'), range: async () => (await rows.range().next()).value[1], set: () => written(), put: () => written() };
      profile.log('changes').append(what);
      const copy = await reads[what]();
      copy.name = 'changed';
      if (then === 'store' || then === 'storeAndChange') store(copy);
      if (then === 'spread') store({ ...copy });
      if (then === 'storeAndChange') copy.name = 'again';
      if (then === 'commit' || then === 'rollback') await profile[then]();
    },
    changes: async (profile) => (await profile.log('changes').indexes()).next,
  };
  const app = express().use(express.json({ strict: false }));
  const run = async (entity, request, response) => response.json((await actions[request.params.action](entity, request.body)) ?? null);
  for (const kind of [accounts, profiles]) app.post(`/${kind.name}/:key/:action`, kind.nodeHandler('key', run));
  app.post('/deploy', (request, response) => response.json((current = request.body)));
  app.use((error, request, response, next) => (response.headersSent ? next(error) : response.status(500).send(error.message)));
  return attach(createServer(app), [accounts, profiles]);
}

const servers = Object.fromEntries(Object.keys(VERSIONS).map((name) => [name, release(name)]));
createServer((request, response) => servers[current].emit('request', request, response)).listen(process.env.PORT, '127.0.0.1');
