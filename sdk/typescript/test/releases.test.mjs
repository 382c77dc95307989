// What a handler has changed is stored whole, and survives the next release and the rollback.
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { startCluster, until } from './cluster.mjs';

const cluster = await startCluster('releases.mjs', ['--route', '/account/{key} kind=account', '--route', '/profile/{key} kind=profile']);
const deploy = (release) => cluster.client.post('/deploy', release);
const entity = (path) => (action, body) => cluster.client.post(`${path}/${action}`, body);

test('a version rises in two releases, each of which can be rolled back', async () => {
  const account = entity('/account/ann');
  async function finishJob(amount) {
    assert.equal(await account('signal', amount), true);
    await account('result', 'await');
  }
  await deploy('old');
  await account('deposit', 1);
  await account('start', 'await');
  await deploy('first');
  assert.equal(await account('deposit', 2), 3);
  await account('sendDeposit', 4);
  await deploy('old');
  await until(async () => (await account('get')).balance === 7);
  await finishJob(8);
  assert.deepEqual(await account('get'), { balance: 15 });
  await deploy('second');
  assert.equal(await account('deposit', 16), 31);
  await account('start', 'await');
  await deploy('first');
  await finishJob(32);
  assert.deepEqual(await account('get'), { cents: 63 });
  // The proxy would refuse the previous version now.
  assert.deepEqual(await account('setThrice', [{ cents: 1 }, { cents: 2 }, { cents: 64 }]), { cents: 1 });
  assert.deepEqual(await account('get'), { cents: 64 });
  await account('setAndDelete', { cents: 65 });
  assert.equal(await account('get'), null);
  await account('set', { cents: 66 });
  await assert.rejects(account('set', { cents: 67, currency: 'EUR' }), { status: 500, message: /revert\(\) .* loses data/ });
  await deploy('old');
  assert.deepEqual(await account('get'), { balance: 66 });
});

test("an older release keeps a newer one's fields in the value and in rows", async () => {
  const profile = entity('/profile/kept');
  await deploy('first');
  await profile('merge', { name: 'Ann', email: 'ann@example.org' });
  await deploy('old');
  await profile('merge', { name: 'Anne' });
  assert.deepEqual(await profile('both'), Array(2).fill({ name: 'Anne' }));
  await deploy('first');
  assert.deepEqual(await profile('both'), Array(2).fill({ name: 'Anne', email: 'ann@example.org' }));
});

test('a change in place is stored, or fails the commit', async () => {
  for (const what of ['value', 'updated', 'row', 'range', 'set', 'put']) {
    for (const then of ['nothing', 'commit', 'storeAndChange', 'rollback', 'store', 'spread']) {
      const profile = entity(`/profile/${what}-${then}`);
      await profile('merge', { name: 'Ann' });
      const isStored = then === 'store' || then === 'spread';
      const changing = profile('change', [what, then]);
      await (isStored || then === 'rollback' ? changing : assert.rejects(changing, { status: 500 }));
      const name = (await profile('both'))[['row', 'range', 'put'].includes(what) ? 1 : 0].name;
      assert.deepEqual([name, await profile('changes')], isStored ? ['changed', 1] : ['Ann', 0], `${what} ${then}`);
    }
  }
  await until(() => /a row of the map rows was changed in place/.test(cluster.logs()));
});

test('a job has until its end to store a change in place', async () => {
  const profile = entity('/profile/job');
  await profile('set', { name: 'Ann' });
  await profile('start', 'rename:forget');
  await assert.rejects(profile('result', 'rename:forget'), { message: /changed in place/ });
  await profile('start', 'rename:set');
  await profile('result', 'rename:set');
  assert.deepEqual(await profile('get'), { name: 'changed' });
});
