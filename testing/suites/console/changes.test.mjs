// A change reaches exactly the jobs that the page has shown, and a copied command carries each key as it is.
import assert from 'node:assert/strict';
import { existsSync, writeFileSync } from 'node:fs';
import { TIMEOUT_MS, settings, shop } from './browser.mjs';
import { awaitJobs, dialogOf, parcelJobs, press, runIn, runShown, sees, shownCommand, state, use } from './operator.mjs';

const IN_FLIGHT = 32;
/** More than the page reads of the waiting jobs at first. */
const MANY = 700;

const keysOf = (prefix, count) => Array.from({ length: count }, (_, at) => `${prefix}-${at}`);
const keysIn = (jobs) => jobs.map((job) => job.key).sort();
const waits = (...signals) => signals.map((signal) => ['wait', signal]);
const cardOf = (page, text) => page.locator('#groups article', { has: page.locator('.summary', { hasText: text }) });
const confirmation = (page) => dialogOf(page).locator('button.danger');

async function dispatch(keys, stages) {
  for (let at = 0; at < keys.length; at += IN_FLIGHT) await Promise.all(keys.slice(at, at + IN_FLIGHT).map((key) => shop('POST', 'parcel', key, JSON.stringify(stages))));
}

/** Opens the dialog for all jobs of a group, and returns the label of its confirmation. */
async function askAbout(page, jobState, text, label = 'Cancel all…') {
  await page.load('jobs', { state: jobState, kind: 'parcel' });
  await press(cardOf(page, text), label);
  return confirmation(page).textContent();
}

use('the command for a group cancels only the jobs that wait for its signal', settings.reader, async (page) => {
  for (const [signal, count] of [['paid', 3], ['delivered', 2], ['reviewed', 2]]) await dispatch(keysOf(`group-${signal}`, count), waits(signal));
  await awaitJobs('group', 7, (job) => job.signal);
  await page.load('jobs', { state: 'waiting', kind: 'parcel' });
  await press(cardOf(page, 'reviewed'), 'Cancel all…');
  assert.equal(await runShown(dialogOf(page)), 'cancelled 2 jobs\n');
  assert.deepEqual((await parcelJobs('group')).map((job) => job.signal).sort(), ['delivered', 'delivered', 'paid', 'paid', 'paid']);
  assert.equal(await state('cancel', '--state', 'waiting', '--signal', 'delivered'), 'cancelled 2 jobs\n');
});

use('the flags of a group tell steps apart, and leave out jobs with a further error', settings.reader, async (page) => {
  await dispatch(keysOf('steps-a', 2), [['fail', 'weigh', 'jammed']]);
  await dispatch(keysOf('steps-b', 2), [['fail', 'wrap', 'jammed']]);
  await dispatch(keysOf('steps-c', 2), [['fail', 'wrap', 'jammed today, and torn']]);
  await awaitJobs('steps', 6, (job) => job.state === 'failed');
  await page.load('jobs', { state: 'failed', kind: 'parcel' });
  await press(cardOf(page, /step wrapError: jammed today$/), 'Discard all…');
  const command = (await shownCommand(dialogOf(page))).replace(/ --listed \S+/, '');
  assert.equal(await runIn('dash', command), 'discarded 2 jobs\n');
  assert.equal(await state('cancel', '--failed', '--step', 'weigh', '--discard'), 'discarded 2 jobs\n');
  assert.deepEqual(keysIn(await parcelJobs('steps')), keysOf('steps-c', 2));
});

use('the old row of a job that has been charged and has failed since changes nothing', settings.writer, async (page) => {
  await dispatch(['stale'], [...waits('charged'), ['step', 'charge'], ['fail', 'ship', 'no carrier']]);
  await awaitJobs('stale', 1, (job) => job.signal);
  await page.load('jobs', { state: 'waiting', kind: 'parcel' });
  await press(cardOf(page, 'charged'), 'Cancel…');
  await shop('POST', 'scan', 'stale', 'charged');
  const kept = await awaitJobs('stale', 1, (job) => job.state === 'failed');
  await assert.rejects(runShown(dialogOf(page)), /has moved on/);
  await confirmation(page).click();
  await sees(page, 'dialog .failure', 'Nothing was changed');
  assert.deepEqual(await parcelJobs('stale'), kept);
});

use('a bulk change outlasts a dialog in another tab, and shows its final count when it is stopped', settings.writer, async (page) => {
  await dispatch(keysOf('slow', 60), waits('slowly'));
  await awaitJobs('slow', 60, (job) => job.signal);
  await askAbout(page, 'waiting', 'slowly');
  const other = await page.context().newPage();
  other.setDefaultTimeout(TIMEOUT_MS);
  await other.goto(page.url());
  await dialogOf(page).getByLabel('Jobs a second').fill('1');
  await press(cardOf(other, 'slowly'), 'Cancel all…');
  await confirmation(other).waitFor();
  await confirmation(page).click();
  await sees(page, 'dialog', /Cancelled [1-9]\d* of 60/);
  await press(dialogOf(page), 'Stop');
  await sees(page, 'dialog', 'Stopped.');
  const left = (await parcelJobs('slow')).length;
  assert.match(await dialogOf(page).textContent(), new RegExp(`Cancelled ${60 - left} of 60 jobs.Stopped. ${left} jobs were not touched`));
});

/** The groups of the property test: their state, their first stages, and how a job leaves each for a later place. */
const GROUPS = {
  waiting: { stages: (name) => waits(name, 'last'), moveOn: (key, name) => shop('POST', 'scan', key, name), hasMoved: (job) => job.signal === 'last' },
  failing: {
    stages: (name) => [['gate', name], ['gate', 'last']],
    moveOn: (key, name) => writeFileSync(`${settings.folder}/shared/${name} ${key}`, ''),
    hasMoved: (job) => job.step === 'last',
  },
  failed: { stages: (name) => [['fail', name, 'lost']], moveOn: (key) => state('retry', 'parcel', key, '--job', 'deliver'), hasMoved: () => true },
};
const SEED = Number(process.env.FUNK_FIRST_SEED ?? 1) % 2 ** 31;
let random = SEED + 1;
const draw = (count) => (random = (random * 48_271) % (2 ** 31 - 1)) % count;

for (const [jobState, { stages, moveOn, hasMoved }] of Object.entries(GROUPS)) {
  for (const way of ['page', 'command']) {
    use(`of ${jobState} jobs that change at random, the ${way} cancels exactly those that are still as shown (seed ${SEED})`, settings.writer, async (page) => {
      const name = `${jobState}-${way}`;
      const keys = keysOf(name, 12);
      await dispatch(keys, stages(name));
      await awaitJobs(name, keys.length, (job) => job.state === jobState);
      const label = await askAbout(page, jobState, name, jobState === 'failed' ? 'Discard all…' : 'Cancel all…');
      assert.match(label, / 12 jobs$/);

      const [moved, restarted, arrived] = [[], [], []];
      const restart = async (key) => {
        // A kept job refuses a start.
        if (jobState === 'failed') await state('cancel', 'parcel', key, '--job', 'deliver', '--discard');
        await dispatch([key], stages(name));
      };
      const changes = [
        () => {},
        (key) => shop('POST', 'label', key, 'fragile'),
        (key) => moved.push(key) && moveOn(key, name),
        (key) => restarted.push(key) && restart(key),
        (key) => arrived.push(`${key}-new`) && dispatch([`${key}-new`], stages(name)),
      ];
      // Each change happens at least once.
      const first = draw(keys.length);
      for (const at of keys.keys()) await changes[at < changes.length ? at : draw(changes.length)](keys[(first + at) % keys.length]);
      await awaitJobs(name, keys.length + arrived.length, (job) => job.state === jobState && (!moved.includes(job.key) || hasMoved(job)));

      const skipped = moved.length + restarted.length;
      if (way === 'page') await confirmation(page).click();
      else assert.match(await runIn('dash', `${await shownCommand(dialogOf(page))} --dry-run`), new RegExp(`^${keys.length - skipped} jobs? would be`, 'm'));
      const report = way === 'page' ? await dialogOf(page).filter({ hasNotText: /Stop|Jobs a second/ }).textContent() : await runShown(dialogOf(page));
      assert.deepEqual(keysIn(await parcelJobs(name)), [...moved, ...restarted, ...arrived].sort());
      assert.match(report, new RegExp(`ed ${keys.length - skipped} .*eft ${skipped} alone`));
      // They would keep the program busy.
      if (jobState === 'failing') await state('cancel', '--state', 'failing', '--kind', 'parcel');
    });
  }
}

use('a group that the page has read in part is counted and changed as a whole, without any other job', settings.writer, async (page) => {
  await dispatch(keysOf('many', MANY), waits('payment', 'fraud-review'));
  // They are listed in the order of their shards, so the page reads the first job, and not the last.
  const listed = await awaitJobs('many', MANY, (job) => job.signal);
  for (const [at, { key }] of [listed.at(-1), listed[0]].entries()) {
    await shop('POST', 'scan', key, 'payment');
    await awaitJobs('many', at + 1, (job) => job.signal === 'fraud-review');
    assert.equal(await askAbout(page, 'waiting', /At least.*payment/), `Cancel ${MANY - at - 1} jobs`);
  }
  await dialogOf(page).getByLabel('Jobs a second').fill('1000');
  await confirmation(page).click();
  await sees(page, 'dialog', `Cancelled ${MANY - 2} of ${MANY - 2} jobs.`);
  assert.deepEqual(keysIn(await parcelJobs('many')), keysIn([listed[0], listed.at(-1)]));
});

use('a copied command carries any key into sh, bash, zsh and fish, and runs no part of it', settings.reader, async (page) => {
  const keys = ["O'Brien $(touch ran)", "ann\u200c'; touch ran; #", "ann\\'; touch ran; #", 'end\\', '=ls', '%self', '-a\n%41`touch ran`\0', '~/*é!!'];
  writeFileSync(`${settings.folder}/keys.jsonl`, keys.map((key) => `${JSON.stringify({ kind: 'doc', key, text: '1' })}\n`).join(''));
  await state('import', 'keys.jsonl');
  for (const key of keys) {
    await page.load('entity', { kind: 'doc', key });
    const command = await page.locator('.command code', { hasText: 'state get' }).textContent();
    for (const shell of ['dash', 'bash', 'zsh', 'fish']) {
      const printed = await runIn(shell, command).catch((error) => error.message);
      assert.ok(!existsSync(`${settings.folder}/ran`), `${shell} has run a part of ${command}`);
      assert.equal(JSON.parse(printed).key, key, `${shell}: ${command}`);
    }
  }
});
