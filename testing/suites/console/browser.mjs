// What the scripts of this folder share: their settings from shop.py, Chromium, and the shop's customers.
import { setTimeout } from 'node:timers/promises';
import { chromium } from 'playwright-core';

export const settings = JSON.parse(process.env.SETTINGS);
/** Only a hang takes this long. */
export const TIMEOUT_MS = 120_000;
const POLL_INTERVAL_MS = 100;
const FLAGS = [
  '--disable-gpu', '--disable-quic', '--no-first-run', '--disable-background-networking', '--disable-component-update', '--disable-sync',
  '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1',
];

export const launch = () => chromium.launch({ executablePath: settings.chromium, args: FLAGS });

/** A page in a new profile. Its `problems` are errors of scripts, dialogs of the browser, and requests to other origins. */
export async function open(browser, url, options = {}) {
  const context = await browser.newContext({ viewport: { width: 1200, height: 800 }, timezoneId: 'UTC', ...options });
  const [page, { origin }] = [await context.newPage(), new URL(url)];
  page.setDefaultTimeout(TIMEOUT_MS);
  const problems = [];
  page.on('pageerror', (error) => problems.push(error.stack));
  page.on('dialog', (dialog) => problems.push(dialog.message()));
  page.on('request', (request) => request.url().startsWith(`${origin}/`) || problems.push(request.url()));
  await page.goto(url);
  // The page first asks whether the token is valid.
  await page.locator('#top nav').waitFor();
  const visit = (view, parameters = {}) => page.goto(`${origin}/#/${view}?${new URLSearchParams(parameters)}`);
  /** Views share their lists, so only a reload is sure to read them anew. */
  const load = async (...view) => {
    await visit(...view);
    await page.reload();
    await settled(page);
  };
  return Object.assign(page, { problems, visit, load });
}

export async function until(what, attempt) {
  for (const deadline = Date.now() + TIMEOUT_MS; Date.now() < deadline; await setTimeout(POLL_INTERVAL_MS)) {
    const result = await attempt();
    if (result) return result;
  }
  throw new Error(`timed out waiting for ${what}`);
}

/** Sends a request to the shop, which takes effect once. Returns the entity's value. */
export async function shop(method, route, key, body) {
  const headers = method === 'POST' ? { 'idempotency-key': crypto.randomUUID() } : {};
  const send = async () => {
    const response = await fetch(`http://127.0.0.1:${settings.nodes[0].port}/${route}/${encodeURIComponent(key)}`, { method, headers, body });
    return response.status < 502 && response;
  };
  const response = await until(`a response for ${key}`, send);
  if (!response.ok) throw new Error(`${method} ${route} ${key}: ${response.status} ${await response.text()}`);
  return response.json();
}

export const orderKeys = (first, count) => Array.from({ length: count }, (_, at) => `A-${first + at}`);

/** Places these orders. Those that are paid go on to the carrier, and the others wait. */
export async function placeOrders(keys, { arePaid }) {
  for (const key of keys) await shop('POST', 'order', key);
  for (const key of arePaid ? keys : []) await shop('POST', 'payment', key);
}

/** Resolves when the view has read all its data. */
export async function settled(page) {
  await page.waitForFunction(() => globalThis.document.querySelector('main h1') && !globalThis.document.querySelector('main .loading'));
}
