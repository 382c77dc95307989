// The views deny nothing that exists, show what is stored and current, and keep the reader's place.
import assert from 'node:assert/strict';
import { writeFileSync } from 'node:fs';
import { placeOrders, settings, settled, shop, until } from './browser.mjs';
import { awaitJobs, dialogOf, follow, press, refreshUntil, sees, state, use } from './operator.mjs';

const post = (route, key, body) => shop('POST', route, key, JSON.stringify(body));

/** The text of a part of a view, once all its data has been read. */
async function textOf(page, view, parameters, selector = 'main') {
  await page.load(view, parameters);
  return page.locator(selector).textContent();
}

use('a term that is a number is found as it is typed', settings.reader, async (page) => {
  await post('zone', 'wide', 4200);
  await until('the index', async () => (await state('find', 'zone', 'size', '--term', '4200', '--typed').catch(() => '')) === 'wide\n');
  assert.match(await textOf(page, 'entities', { kind: 'zone', index: 'size', term: '4200' }, '#results'), /wide.*--term 4200 --typed/);
  assert.match(await textOf(page, 'entities', { kind: 'zone', index: 'size', term: '4201' }, '#results'), /No entity has such a term/);
});

use('a prefix is found in the seventh kind', settings.reader, async (page) => {
  await post('zone', 'northern', 1);
  assert.match(await textOf(page, 'entities', { prefix: 'north' }, '#results'), /northern/);
  const kinds = await page.locator('#field-kind option').allTextContents();
  assert.ok(kinds.indexOf('zone') > 6, kinds.join());
});

use('a key is found in a kind that no route names', settings.reader, async (page) => {
  writeFileSync(`${settings.folder}/unrouted.jsonl`, `${JSON.stringify({ kind: 'stock', key: 'green-tea', text: '1' })}\n`);
  await state('import', 'unrouted.jsonl', '--allow-unknown');
  // The page samples the first keys of the store, and other tests have filled it.
  await page.route(/api\/keys(\?cursor=)?\??$/, (route) => route.fulfill({ json: { items: [{ kind: 'stock', key: 'coffee' }], next: null, share: 1 } }));
  assert.match(await textOf(page, 'entities', { prefix: 'green' }, '#results'), /green-tea/);
});

use('a key that has only a blocked inbox is found', settings.writer, async (page) => {
  await post('post', 'sender', ['Blocking', 'ghost-1', 'a lost letter']);
  await until('the blocked inbox', async () => (await state('messages')).includes('ghost-1'));
  for (const prefix of ['ghost-1', 'ghost']) assert.match(await textOf(page, 'entities', { prefix }, '#results'), /ghost-1.*messages wait for it/);
});

use('the dialog that discards a message shows it', settings.writer, async (page) => {
  await post('post', 'sender', ['Blocking', 'ghost-2', 'a second letter']);
  await until('the blocked inbox', async () => (await state('messages')).includes('ghost-2'));
  await page.load('messages');
  await press(page.locator('tr', { hasText: 'ghost-2' }), 'Discard…');
  await dialogOf(page).locator('button.danger').waitFor();
  assert.match(await dialogOf(page).textContent(), /Blocking"a second letter"/);
});

use('a mistyped kind is named as such', settings.reader, async (page) => {
  const views = [['entities', {}], ['entities', { prefix: 'A' }], ['jobs', {}], ['entity', { key: 'A-1' }]];
  for (const [view, parameters] of views) assert.match(await textOf(page, view, { kind: 'ordr', ...parameters }), /no kind "ordr"/, view);
});

use('a rejected message is found without its entity', settings.writer, async (page) => {
  await post('post', 'sender', ['Refused', 'refuser', 'an unwanted letter']);
  await until('the rejection', async () => (await state('messages', '--rejected')).includes('refuser'));
  assert.match(await textOf(page, 'messages'), /refuser/);
  await follow(page, 'refuser');
  await press(page.locator('#rejected'), 'Discard…');
  await sees(page, 'dialog', /Refused"an unwanted letter".*refusal/);
});

use('a long value keeps the order of its numeric keys, and has a raw view', settings.reader, async (page) => {
  const text = `{"z":1.0,"20":"${'x'.repeat(60)}", "3":[],"big":12345678901234567890}`;
  writeFileSync(`${settings.folder}/raw.jsonl`, `${JSON.stringify({ kind: 'doc', key: 'raw', text })}\n`);
  await state('import', 'raw.jsonl');
  assert.match(await textOf(page, 'entity', { kind: 'doc', key: 'raw' }, '#value'), /^Value\{\n {2}"z": 1\.0,\n {2}"20": "x+",\n {2}"3": \[\],\n {2}"big": 12345678901234567890\n\}/);
  await page.locator('#value summary').click();
  assert.equal(await page.locator('#value details pre').innerText(), text);
});

use('the changes stay current after a search further back', settings.reader, async (page) => {
  for (let turn = 0; turn < 60; turn++) await post('doc', 'busy', { turn });
  await page.clock.install();
  await page.load('entity', { kind: 'doc', key: 'busy' });
  await press(page, 'Search further back');
  await sees(page, '#history', 'turn: 0');
  await post('doc', 'busy', { turn: 'latest' });
  await settled(page);
  await page.clock.fastForward('02:00:00');
  await sees(page, '#history', /newest first, read .*latest.*turn: 0/);
});

use('a difference has only what has changed, and can be opened', settings.reader, async (page) => {
  const items = Array.from({ length: 50 }, (_, at) => `item ${at}`);
  await post('doc', 'list', { items, status: 'new' });
  await post('doc', 'list', { items: ['first', ...items], status: 'paid' });
  await page.load('entity', { kind: 'doc', key: 'list' });
  const [newest, oldest] = await page.locator('#history tbody tr').all();
  assert.deepEqual(await newest.locator('ins, del').allTextContents(), ['items.0: "first"', 'status: "new"', 'status: "paid"']);
  await oldest.locator('summary').click();
  await oldest.getByText('status: "new"').waitFor();
});

use("the removal of a map's last row shows that row", settings.reader, async (page) => {
  await post('row', 'basket', ['tea', 2]);
  await post('row', 'basket', ['tea']);
  const text = await textOf(page, 'entity', { kind: 'doc', key: 'basket' }, '#history');
  assert.match(text, /rows\[tea\] removed2/);
  assert.doesNotMatch(text, /cleared/);
});

use('errors are grouped without their keys, and by their codes', settings.reader, async (page) => {
  const keys = ['mail:ann@a.example', 'mail:bob@b.example', 'mail.cy'];
  for (const key of keys) await post('parcel', key, [['fail', 'mail', 'no mailbox for KEY']]);
  for (const code of ['E1001', 'E2002']) await post('parcel', `mail-${code.at(-1)}`, [['fail', 'mail', `code ${code}`]]);
  await awaitJobs('mail', 5, (job) => job.state === 'failed');
  await page.load('jobs', { state: 'failed', kind: 'parcel' });
  const groups = (await page.locator('#groups .summary').allTextContents()).map((text) => text.replace(/ deliver.*Error/, ''));
  assert.deepEqual(groups, ['3 jobs: no mailbox for … today', '1 job: code E1001 today', '1 job: code E2002 today']);
});

use('the overview counts a job once, and does not call it compensating while it is only being kept', settings.reader, async (page) => {
  await post('parcel', 'kept', [['fail', 'keep', 'gone']]);
  await awaitJobs('kept', 1, (job) => job.state === 'failed');
  const kept = (await state('jobs', '--failed', '--json')).trim().split('\n').map((line) => JSON.parse(line));
  // As if the running jobs had been read just before these were kept.
  await page.route(/api\/jobs\?list=active/, async (route) => {
    const ending = { state: 'compensating', step: null, failures: 0, limits: [] };
    const items = kept.map((job) => ({ ...job, ...ending, failed_ms: undefined, group: { ...ending, kind: job.kind, job: job.job, limit: [] } }));
    await route.fulfill({ json: { items, read: items.length, next: null, share: 1 } });
  });
  const text = await textOf(page, '', {}, '#problems');
  assert.doesNotMatch(text, /compensating/i);
  const counts = [...text.matchAll(/(\d+) jobs? ha(?:s|ve) (?:just )?failed for good/g)].map(([, count]) => Number(count));
  assert.equal(counts.reduce((sum, count) => sum + count, 0), kept.length, text);
});

use('turning a page keeps the list in view and the focus on the link, and there is a way back', settings.reader, async (page) => {
  await post('doc', 'paged', Object.fromEntries(Array.from({ length: 40 }, (_, at) => [`field ${at}`, at])));
  await Promise.all(Array.from({ length: 60 }, (_, at) => post('row', 'paged', [`row ${at + 10}`, at])));
  await page.load('entity', { kind: 'doc', key: 'paged' });
  const list = page.locator('section[id^=map]');
  const turn = async (name, first) => {
    const link = list.getByRole('link', { name });
    await link.focus();
    await page.keyboard.press('Enter');
    await sees(page, 'section[id^=map] tbody tr:first-child', first);
    await settled(page);
    assert.equal(await page.evaluate(() => globalThis.document.activeElement.textContent.slice(0, 20)), name);
    for (const shown of [link, list.locator('tbody tr').first()]) {
      const { y, height } = await shown.boundingBox();
      assert.ok(y >= 0 && y + height <= page.viewportSize().height, `${name} to ${first}: ${y}`);
    }
  };
  await turn('Next page', 'row 35');
  await turn('Next page', 'row 60');
  await turn('Previous page', 'row 35');
  await turn('Previous page', 'row 10');
}, { viewport: { width: 1200, height: 500 } });

async function openLimit(page, label) {
  await press(page.locator('#limits'), `${label}…`);
  return dialogOf(page);
}

async function showLimits(page) {
  await placeOrders(['L-1'], { arePaid: true });
  await until('the limit', async () => (await state('limits')).includes('payments'));
  await state('limits', '--unset', 'payments');
  await page.load('load');
}

use("after an error, a limit's dialog keeps its fields, and sends what they show", settings.writer, async (page) => {
  await showLimits(page);
  const dialog = await openLimit(page, 'Change');
  await dialog.getByLabel('At once').fill('3');
  await dialog.getByLabel('Rate').fill('often');
  await press(dialog, 'Change');
  await sees(page, 'dialog .failure', 'count and a period');
  assert.deepEqual([await dialog.getByLabel('At once').inputValue(), await dialog.getByLabel('Rate').inputValue()], ['3', 'often']);
  await dialog.getByLabel('At once').fill('');
  await dialog.getByLabel('Rate').fill('70/1m');
  // If the error stayed until the field lost the focus, the buttons would move during a click.
  await sees(page, 'dialog .command', '--rate 70/1m');
  assert.equal(await dialog.locator('.failure').count(), 0);
  await press(dialog, 'Change');
  await sees(page, '#limits', '10 at once, 5 for each key, 70 in 1 min');
});

use('resuming a limit keeps the overrides from before its pause', settings.writer, async (page) => {
  await showLimits(page);
  await state('limits', '--set', 'payments', '--concurrency', '3', '--rate', '80/1m');
  for (const label of ['Pause', 'Resume']) await press(await openLimit(page, label), label);
  await refreshUntil(page, 'the end of the pause', async () => !(await page.locator('#limits').textContent()).includes('Paused'));
  assert.match(await page.locator('#limits').textContent(), /3 at once, 5 for each key, 80 in 1 min/);
});

use('a URL with an old token leaves the good one in place', settings.reader, async (page) => {
  await settled(page);
  const other = await page.context().newPage();
  await other.goto(`${new URL(settings.reader).origin}/#token=${'0'.repeat(32)}`);
  await other.locator('main h1, #banner p').first().waitFor();
  await page.reload();
  await page.locator('main h1, #banner p').first().waitFor();
  assert.equal(await page.locator('#banner').textContent(), '');
});

use('the command and the page lead from a parent to its child, and back', settings.reader, async (page) => {
  await post('parcel', 'family', [['child', 'customs']]);
  await until('the child', async () => /invoice customs .*is a child of parcel family/.test(await state('jobs', '--kind', 'invoice')));
  await until('the parent', async () => /family "deliver" .*waits for its child invoice customs/.test(await state('jobs', '--kind', 'parcel')));
  await page.load('entity', { kind: 'parcel', key: 'family' });
  await follow(page.locator('p', { hasText: 'It waits for 1 child' }), /customs/);
  await follow(page.locator('p', { hasText: 'It is a child of' }), /family/);
  await sees(page, 'main h1', 'family');
  await state('cancel', 'parcel', 'family', '--job', 'deliver');
  await until('the abort of the child', async () => !(await state('jobs', '--kind', 'invoice')).includes('customs'));
});
