// What the tests of this folder share: an operator's browser and shell.
import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { mkdtempSync, symlinkSync } from 'node:fs';
import { after, before, test } from 'node:test';
import { promisify } from 'node:util';
import { launch, open, settings, settled, until } from './browser.mjs';

let browser;
before(async () => {
  browser = await launch();
});
after(() => browser?.close());

/** A test on a new page. It also fails if a script throws, or if the page requests anything from elsewhere. */
export function use(name, url, act, options) {
  test(name, async (t) => {
    const page = await open(browser, url, options);
    t.after(() => page.context().close());
    await act(page);
    assert.deepEqual(page.problems, []);
  });
}

export const sees = (page, selector, text) => page.locator(selector, { hasText: text }).first().waitFor();
export const press = (scope, name) => scope.getByRole('button', { name, exact: true }).first().click();
export const follow = (scope, name) => scope.getByRole('link', { name }).first().click();
export const dialogOf = (page) => page.getByRole('dialog');

/** Costly lists refresh too seldom to wait for that. */
export function refreshUntil(page, what, holds) {
  return until(what, async () => {
    await press(page, 'Refresh');
    await settled(page);
    return holds();
  });
}

const programs = mkdtempSync(`${settings.folder}/programs-`);
symlinkSync(settings.funk, `${programs}/funk`);

async function run(program, ...words) {
  const options = { cwd: settings.folder, env: { ...process.env, PATH: `${programs}:${process.env.PATH}` }, maxBuffer: Infinity };
  return (await promisify(execFile)(program, words, options)).stdout;
}

export const runIn = (shell, command) => run(shell, '-c', command);
export const shownCommand = (scope) => scope.locator('.command code').last().textContent();
export const runShown = async (scope) => runIn('bash', await shownCommand(scope));

/** Runs a command of `funk state`. */
export const state = (...words) => run(settings.command[0], 'state', ...words, ...settings.command.slice(1));

/** The lines of `funk state jobs --json` for the parcels whose keys begin with a prefix, once their cancelled jobs have ended. */
export function parcelJobs(prefix) {
  return until(`the end of the cancelled jobs of ${prefix}`, async () => {
    const lines = (await state('jobs', '--kind', 'parcel', '--json')).split('\n').filter(Boolean);
    const jobs = lines.map((line) => JSON.parse(line)).filter((job) => job.key.startsWith(prefix) && job.state !== 'unread');
    return jobs.every((job) => job.state !== 'compensating') && jobs;
  });
}

/** Resolves with the jobs of those parcels, once so many of them have the property. */
export function awaitJobs(prefix, count, holds) {
  return until(`${count} jobs of ${prefix} with ${holds}`, async () => {
    const jobs = await parcelJobs(prefix);
    return jobs.filter(holds).length === count && jobs;
  });
}
