// Uses the console as an operator would. The tests share one cluster, and run in order.
import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';
import { get } from 'node:http';
import { before, test } from 'node:test';
import { orderKeys, placeOrders, settings, settled, shop, until } from './browser.mjs';
import { dialogOf, follow, press, refreshUntil, runShown, sees, use } from './operator.mjs';

const [PAID, UNPAID] = [orderKeys(1001, 50), orderKeys(2001, 3)];
/** It has no slash or space, so it is also valid in the name of a map. */
const MARKUP = '<img\'"src=x><b>$(false)<script>alert(1)';
const ODD_KEY = `-${MARKUP} \u202e${'k'.repeat(900)}`;

before(async () => {
  await placeOrders(PAID, { arePaid: true });
  await placeOrders(UNPAID, { arePaid: false });
});

function callApi(url, method, path, headers = {}) {
  const { origin, hash } = new URL(url);
  const options = { method, headers: { authorization: `Bearer ${hash.split('=')[1]}`, ...headers } };
  return new Promise((resolve, reject) => get(origin + path, options, (response) => resolve(response.resume().statusCode)).on('error', reject));
}

test('the API rejects a foreign host, a foreign origin and the token of another console', async () => {
  const otherToken = { authorization: `Bearer ${settings.reader.split('=')[1]}` };
  const statuses = [{}, { host: 'other.example' }, { origin: 'http://other.example' }, otherToken].map((headers) => callApi(settings.writer, 'GET', '/api/keys', headers));
  assert.deepEqual(await Promise.all(statuses), [200, 421, 403, 401]);
});

use('without the token the page shows no data, and with it a bookmark works', new URL(settings.reader).origin, async (page) => {
  await sees(page, '#banner', 'needs a token');
  assert.equal(await page.locator('main').textContent(), '');
  await page.goto(settings.reader);
  await follow(page, 'Jobs');
  assert.doesNotMatch(page.url(), /token/);
  const bookmarked = await page.context().newPage();
  await bookmarked.goto(page.url());
  await sees(bookmarked, '#groups', 'fulfil');
});

use('a console that only reads offers the command in place of a change', settings.reader, async (page) => {
  await follow(page, '50 jobs have failed');
  await press(page, 'Resume all…');
  await sees(page, 'dialog', '--allow-changes');
  assert.deepEqual(await dialogOf(page).locator('.buttons button').allTextContents(), ['Close']);
  assert.match(await dialogOf(page).textContent(), /funk state retry --state failed --kind order --job fulfil --step ship --error-pattern 'Error: the carrier has responded with 503 for …' --exact --listed /);
  assert.equal(await callApi(settings.reader, 'POST', `/api/repair?kind=order&key=${PAID[0]}&action=retry-message`), 403);
  await page.keyboard.press('Escape');
  assert.equal((await runShown(page.locator('main'))).trim().split('\n').length, 50);
});

use('a change is refused if it names another failure or another list than the page has shown', settings.writer, async (page) => {
  await follow(page, '50 jobs have failed');
  await press(page, 'Discard all…');
  await sees(page, 'dialog', 'Discard 50 jobs');
  assert.equal(await callApi(settings.writer, 'POST', '/api/plan/continue?id=0&rate=100'), 409);
  assert.equal(await callApi(settings.writer, 'POST', `/api/repair?kind=order&key=${PAID[0]}&action=job&repair=%22discard%22&job=fulfil&revision=failed-1`), 409);
});

use('the keyboard finds an order that waits, and the page says until when', settings.reader, async (page) => {
  await settled(page);
  await page.keyboard.press('/');
  await page.keyboard.type(UNPAID[0]);
  await page.keyboard.press('Enter');
  const link = page.getByRole('link', { name: UNPAID[0] });
  await link.waitFor();
  await until('the focus on the result', async () => {
    await page.keyboard.press('Tab');
    return link.evaluate((element) => element.matches(':focus'));
  });
  await page.keyboard.press('Enter');
  await sees(page, '.timeline li', /Signal payment has not arrived yet; the wait times out in 24 h \(\d{4}-\d\d-\d\d [\d:]{8} GMT\+9\)/);
}, { timezoneId: 'Asia/Tokyo' });

use('a cancellation asks first, and affects one job', settings.writer, async (page) => {
  await page.visit('entity', { kind: 'order', key: UNPAID[1] });
  await press(page, 'Cancel…');
  await sees(page, 'dialog', 'can undo its steps');
  await press(dialogOf(page), 'Back');
  await page.reload();
  await press(page, 'Cancel…');
  await press(dialogOf(page), 'Cancel the job');
  await page.locator(':not(.finished) > .timeline').waitFor({ state: 'detached' });
  await page.visit('jobs', { state: 'waiting' });
  await sees(page, '#groups', '2 jobs');
});

use('fifty jobs that have failed at the carrier are found, understood and resumed, with no second charge', settings.writer, async (page) => {
  await page.getByRole('link', { name: '50 jobs have failed' }).waitFor();
  assert.equal(await page.locator('.problem', { hasText: 'failed for good' }).count(), 1);
  await follow(page, '50 jobs have failed');
  await sees(page, '#groups .summary', /50 jobs fulfil of order Failed and kept in the step ship.*the carrier has responded with 503 for …/);
  await page.locator('#groups a.key').first().click();
  await sees(page, '.timeline li:first-child', 'reserve');
  await settled(page);
  const entries = await page.locator('.timeline .head p').allTextContents();
  assert.deepEqual(entries, ['Step reserve has finished', 'Signal payment has arrived', 'Step charge has finished', 'Step ship has failed for good, after 3 tries']);
  assert.match(await page.locator('#history').textContent(), /status: "unpaid".*status: "paid"/);
  assert.doesNotMatch(await page.locator('main').textContent(), /funk[.:](job|kept|trace|v\d)|funk jobs|begun\/|step\/|seed/);

  const charges = () => readFileSync(`${settings.folder}/shared/charges`, 'utf8').trim().split('\n');
  const charged = charges();
  assert.deepEqual([...new Set(charged)].sort(), PAID);
  writeFileSync(`${settings.folder}/shared/carrier-is-up`, '');
  await press(page, 'Resume…');
  await press(dialogOf(page), 'Resume the job');
  await sees(page, '#value', 'shipped');
  await page.goBack();
  await press(page, 'Resume all…');
  await dialogOf(page).getByLabel('Jobs a second').fill('20');
  await page.keyboard.press('Tab');
  await sees(page, 'dialog .command', '--rate 20');
  await press(dialogOf(page), 'Resume 49 jobs');
  await sees(page, 'dialog', 'Resumed 49 of 49 jobs.');
  for (const key of PAID) await until(`the shipment of ${key}`, async () => (await shop('GET', 'order', key)).status === 'shipped');
  assert.deepEqual(charges(), charged);
  await press(dialogOf(page), 'Close');
  await follow(page, 'Overview');
  await sees(page, 'main', 'Nothing is wrong.');
  await page.visit('entities', { kind: 'order', index: 'status', term: 'shipped' });
  await settled(page);
  assert.equal(await page.locator('#results a.key').count(), 50);
});

use('a paused limit is a problem, and leads to the jobs that queue for it', settings.writer, async (page) => {
  const limits = page.locator('#limits');
  const change = async (label) => {
    await press(limits, `${label}…`);
    if (label === 'Change') await dialogOf(page).getByLabel('Rate').fill('90/1m');
    await press(dialogOf(page), label);
  };
  await follow(page, 'Load');
  await change('Change');
  await sees(page, '#limits', /Set by an operator.*10 at once, 5 for each key, 90 in 1 min/);
  await change('Pause');
  await sees(page, '#limits', 'Paused');
  await shop('POST', 'payment', UNPAID[0]);
  await follow(page, 'Overview');
  await follow(page, 'The limit payments is paused');
  await refreshUntil(page, 'the queue', async () => (await limits.locator('td a').count()) > 0);
  await follow(limits, '1');
  await refreshUntil(page, 'the queued job', async () => /1 job fulfil of order Waiting in the step charge for the limit payments/.test(await page.locator('#groups').textContent()));
  await follow(page, UNPAID[0]);
  await sees(page, '.timeline li:last-child', 'Step charge waits for the limit payments with the key acme');
  await follow(page.locator('.timeline'), 'payments');
  await change('Resume');
  await until('the shipment', async () => (await shop('GET', 'order', UNPAID[0])).status === 'shipped');
});

use('markup in every field stays text, and long text fits a narrow window', settings.writer, async (page) => {
  await shop('POST', 'note', ODD_KEY, MARKUP);
  const showsAsText = async (view, parameters, texts) => {
    await page.visit(view, parameters);
    await refreshUntil(page, `all texts in the view "${view}"`, async () => {
      const shown = await page.locator('main').textContent();
      return texts.every((text) => [MARKUP, JSON.stringify(MARKUP).slice(1, -1)].some((markup) => shown.includes(text + markup)));
    });
    assert.equal(await page.locator('img, b, body script').count(), 0);
    assert.doesNotMatch(await page.locator('main').textContent(), /\u202e|\/\.funk|funk\.bytes/);
    assert.ok(await page.locator('html').evaluate((root) => root.scrollWidth <= root.clientWidth), `the view "${view}" is too wide`);
  };
  await showsAsText('', {}, ['step error ']);
  await showsAsText('jobs', {}, ['-', 'step error ']);
  await showsAsText('messages', {}, ['-', 'inbox error blocked ']);
  await showsAsText('timers', {}, ['-', 'timer:', 'timer error ']);
  await showsAsText('load', {}, ['-']);
  assert.deepEqual(await page.locator('#indexes td:first-child').allTextContents(), ['words', 'status']);
  await showsAsText('entities', { prefix: '-<' }, ['-', '"body":"']);
  await showsAsText('entities', { kind: 'note', index: 'words' }, ['-', 'term ']);
  await showsAsText('entity', { kind: 'note', key: ODD_KEY }, [
    'Step step', 'result ', 'Signal signal', 'received ', 'step error ', 'Signal unread', 'unread ', 'timer:', 'timer error ', 'inbox error blocked ', 'blocked ',
    'delayed ', 'rejected ', 'refusal rejected ', 'Map map', 'item 00 ', 'row ', 'Log log', 'entry 59 ', 'term ',
  ]);
  assert.equal(JSON.parse((await runShown(page.locator('#messages'))).split('\n')[0]).key, ODD_KEY);
}, { viewport: { width: 380, height: 800 }, colorScheme: 'dark' });

use('rows and changes come in pages, and messages can be repaired', settings.writer, async (page) => {
  await page.visit('entity', { kind: 'note', key: ODD_KEY });
  for (const [section, firsts] of [['map', ['item 25', 'item 50']], ['log', ['entry 34', 'entry 9 ']]]) {
    for (const first of firsts) {
      await follow(page.locator(`section[id^=${section}]`), 'Next page');
      await sees(page, `section[id^=${section}] tbody tr:first-child`, first);
    }
    assert.equal(await page.locator(`section[id^=${section}] tbody tr`).count(), 10);
  }
  await press(page, 'Search further back');
  await page.locator('#history tbody tr').nth(50).waitFor();
  await sees(page, '#history', 'entry 10 ');
  assert.equal(await page.locator('#history tbody tr').count(), 100);

  await press(page.locator('#messages'), 'Discard…');
  await press(dialogOf(page), 'Discard');
  await page.locator('#messages .card').waitFor({ state: 'detached' });
  await press(page.locator('#rejected'), 'Discard…');
  await press(dialogOf(page), 'Discard');
  await page.locator('#rejected').waitFor({ state: 'detached' });
});

use('while the cluster is unreachable the page says so, and marks its data as old', settings.reader, async (page) => {
  await page.visit('entity', { kind: 'order', key: PAID[0] });
  await sees(page, '#value', 'shipped');
  const signalAll = (signal) => settings.nodes.forEach(({ pid }) => process.kill(pid, signal));
  signalAll('SIGSTOP');
  try {
    await sees(page, '#banner', /The cluster is unreachable.*not current/);
    await page.locator('main.old #value').waitFor();
  } finally {
    signalAll('SIGCONT');
  }
  await page.locator('#banner p').waitFor({ state: 'detached' });
  await until('current data', async () => (await page.locator('.old').count()) === 0);
  process.kill(settings.nodes[0].pid, 'SIGSTOP');
  try {
    await follow(page, 'Overview');
    await sees(page, '.problem', /Nodes are down.*n1/);
  } finally {
    process.kill(settings.nodes[0].pid, 'SIGCONT');
  }
});
