// Times each view in Chromium, and measures what it costs the nodes while it stays open. benchmark.py runs it.
import { readFileSync, readdirSync, writeFileSync } from 'node:fs';
import { setTimeout } from 'node:timers/promises';
import { launch, open, orderKeys, placeOrders, settings } from './browser.mjs';

/** Each with its URL, and an element that shows its data. */
const VIEWS = {
  'overview': ['', {}, '.problem'],
  'all jobs': ['jobs', {}, '#groups table'],
  'waiting jobs': ['jobs', { state: 'waiting' }, '#groups table'],
  'an order with its job and changes': ['entity', { kind: 'order', key: 'A-1007' }, '.timeline'],
  'all entities': ['entities', {}, '#results table'],
  'a key, in any kind': ['entities', { prefix: 'c777' }, '#results table'],
  'a rare prefix': ['entities', { kind: 'customer', prefix: 'c7777' }, '#results table'],
  'an index': ['entities', { kind: 'order', index: 'status', term: 'paid' }, '#results table'],
  'messages': ['messages', {}, '.empty, .more'],
  'failing timers': ['timers', {}, '.empty, .more'],
  'load': ['load', {}, '#feed .note:not(.loading)'],
};
const TURNS = 3;
/** A read is repeated for so long to measure its cost. */
const REPEAT_MS = 1500;
/** Lets the nodes fall asleep between two reads, as they do under an open page. */
const PAUSE_MS = 20;
const IDLE_MS = 10_000;

const median = (values) => values.toSorted((a, b) => a - b)[values.length >> 1];

/** The processor time of all threads of all nodes, in milliseconds. */
function processorMs() {
  const threads = settings.nodes.flatMap(({ pid }) => readdirSync(`/proc/${pid}/task`).map((thread) => `/proc/${pid}/task/${thread}/schedstat`));
  return threads.reduce((sum, file) => sum + Number(readFileSync(file, 'utf8').split(' ')[0]) / 1e6, 0);
}

async function time(page, [view, parameters, selector]) {
  await page.visit('none');
  await page.locator('h1', { hasText: 'No such view' }).waitFor();
  const hash = `#/${view}?${new URLSearchParams(parameters)}`;
  return page.evaluate(([hash, selector]) => new Promise((resolve) => {
    const { document, location, MutationObserver } = globalThis;
    const begun = performance.now();
    let appears;
    new MutationObserver((_, observer) => {
      const seconds = (performance.now() - begun) / 1000;
      appears ??= document.querySelector(selector) ? seconds : undefined;
      if (appears === undefined || document.querySelector('main .loading')) return;
      observer.disconnect();
      resolve({ appears, complete: seconds });
    }).observe(document.body, { childList: true, subtree: true, attributes: true });
    location.hash = hash;
  }), [hash, selector]);
}

/** The share of a core that the nodes use while `work` runs, and its result. */
async function busyShare(work) {
  const [begun, before] = [performance.now(), processorMs()];
  const result = await work();
  return [(processorMs() - before) / (performance.now() - begun), result];
}

/** Repeats a read of the present view. Returns the mean time between these reads, and that which the page would choose. */
function repeat(page, number) {
  return page.evaluate(async ([number, repeatMs, pauseMs]) => {
    const source = (await import('/page/sources.js')).usedSources()[number];
    const begun = Date.now();
    let [repeats, intervals] = [0, 0];
    for (; Date.now() < begun + repeatMs; repeats++) {
      await source.load();
      intervals += source.dueAt - source.readAt;
      await new Promise((resolve) => globalThis.setTimeout(resolve, pauseMs));
    }
    return { repeatedMs: (Date.now() - begun) / repeats, chosenMs: Math.min(intervals / repeats, Number.MAX_VALUE) };
  }, [number, REPEAT_MS, PAUSE_MS]);
}

/** An open page costs less than the idle nodes' own use varies. So each of its reads is repeated quickly, and its cost is scaled to its interval. */
async function percentOfCore(page, idleShare) {
  const reads = await page.evaluate(async () => (await import('/page/sources.js')).usedSources().length);
  let percent = 0;
  for (let number = 0; number < reads; number++) {
    const [share, { repeatedMs, chosenMs }] = await busyShare(() => repeat(page, number));
    percent += (100 * Math.max(0, share - idleShare) * repeatedMs) / chosenMs;
  }
  return percent;
}

await placeOrders(orderKeys(1001, 50), { arePaid: true });
const browser = await launch();
try {
  const page = await open(browser, settings.reader);
  await page.getByRole('link', { name: '50 jobs have failed' }).waitFor();
  await page.goto('about:blank');
  const [idleShare] = await busyShare(() => setTimeout(IDLE_MS));
  console.log(`the idle nodes use ${(100 * idleShare).toFixed(1)} % of a core`);
  const rows = [];
  for (const [name, view] of Object.entries(VIEWS)) {
    const turns = [];
    while (turns.length < TURNS) turns.push(await time(page, view));
    const [appears, complete] = ['appears', 'complete'].map((figure) => median(turns.map((turn) => turn[figure])));
    rows.push({ name, appears, complete, percent: await percentOfCore(page, idleShare) });
  }
  writeFileSync(settings.results, JSON.stringify(rows));
} finally {
  await browser.close();
}
