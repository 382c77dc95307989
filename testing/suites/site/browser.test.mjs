// Uses the built site in Chromium, as a reader would. `.ci/book browser` runs it.
import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { basename, dirname } from 'node:path';
import { createInterface } from 'node:readline';
import { after, before, test } from 'node:test';
import { chromium } from 'playwright-core';

const { SITE, CHROMIUM, FUNK_SCREENSHOTS } = process.env;
/** Only a hang takes this long. */
const TIMEOUT_MS = 120_000;
const CHROMIUM_FLAGS = [
  '--disable-gpu', '--disable-quic', '--no-first-run', '--disable-background-networking', '--disable-component-update', '--disable-sync',
  '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1',
];
/** What a newcomer searches for, and the page that must be among the first three results. */
const SEARCHES = {
  'getting started': 'learning/getting-started',
  'quickstart': 'learning/getting-started',
  'install': 'learning/getting-started',
  'workflow': 'building/steps',
  'durable execution': 'building/steps',
  'point in time recovery': 'operating/archive',
  'change data capture': 'building/changes',
  'actor': 'building/entities',
  'rate limit': 'building/step-limits',
  'cron': 'building/timers',
  'websocket': 'building/rooms',
  'kubernetes': 'operating/production',
  'backup': 'operating/backups',
  'temporal': 'learning/coming-from-other-systems',
};

let server, browser, root;

before(async () => {
  // The site is below a path, as on GitHub Pages.
  server = spawn('python3', ['-u', '-m', 'http.server', '--bind', '127.0.0.1', '--directory', dirname(SITE), '0'], { stdio: ['ignore', 'pipe', 'ignore'] });
  const [line] = await once(createInterface(server.stdout), 'line');
  root = `http://127.0.0.1:${/port (\d+)/.exec(line)[1]}/${basename(SITE)}/`;
  browser = await chromium.launch({ executablePath: CHROMIUM, args: CHROMIUM_FLAGS });
});

after(async () => {
  server?.kill();
  await browser?.close();
});

/** A test that begins at `path`. It also fails if a script throws, or if a page needs a file that the site lacks. */
function visit(name, path, read) {
  test(name, async (t) => {
    const page = await browser.newPage({ viewport: { width: 1400, height: 900 } });
    t.after(() => page.close());
    page.setDefaultTimeout(TIMEOUT_MS);
    const problems = [];
    page.on('pageerror', (error) => problems.push(error.message));
    page.on('request', (request) => request.url().startsWith(root) || problems.push(request.url()));
    page.on('response', (response) => response.status() < 400 || problems.push(response.url()));
    await page.goto(root + path);
    await read(page, t);
    assert.deepEqual(problems, []);
  });
}

async function see(locator, picture) {
  await locator.first().scrollIntoViewIfNeeded();
  if (FUNK_SCREENSHOTS) await locator.page().screenshot({ path: `${FUNK_SCREENSHOTS}/site-${picture}.png` });
}

const follow = (page, text) => page.locator(`main a:has(code:text-is("${text}"))`).first().click();

visit('a search for "idempotency" leads to a page that has the word', '', async (page) => {
  await page.locator('#mdbook-search-toggle').click();
  await page.locator('#mdbook-searchbar').pressSequentially('idempotency');
  const results = page.locator('#mdbook-searchresults a[href*="highlight=idempotency"][href*="docs/"]');
  await see(results, 'search');
  await results.first().click();
  await page.waitForURL(`${root}docs/**`);
  await see(page.locator('main mark', { hasText: 'idempotency' }), 'result');
});

visit('a search finds flags, and names inside code', 'docs/limits.html', async (page) => {
  await page.locator('#mdbook-search-toggle').click();
  for (const [query, chapter] of [['signalJob', 'steps'], ['keyed_by', 'python'], ['job_outcome', 'step-reference'], ['--at', 'archive']]) {
    await page.locator('#mdbook-searchbar').fill(query);
    await page.keyboard.press('End');
    await page.locator(`#mdbook-searchresults a[href*="/${chapter}.html?highlight=${query}#"]`).first().waitFor();
  }
});

/** Searches, and returns the paths of the results' pages, in order. */
async function search(page, query) {
  await page.locator('#mdbook-searchbar').fill(query);
  await page.keyboard.press('End');
  await page.locator('#mdbook-searchresults-header', { hasText: `'${query}'` }).waitFor();
  const links = await page.locator('#mdbook-searchresults a').evaluateAll((all) => all.map((link) => link.href));
  return links.map((link) => link.slice(root.length).split('.html')[0]);
}

visit("a newcomer's searches find their pages", '', async (page, t) => {
  await page.locator('#mdbook-search-toggle').click();
  for (const [query, expected] of Object.entries(SEARCHES)) {
    await t.test(query, async (t) => {
      const first = (await search(page, query)).slice(0, 3);
      t.diagnostic(first.join(', '));
      assert.ok(first.includes(`docs/${expected}`), `${expected} is not among ${first}`);
    });
  }
});

visit('the internals and the changelog come last in a search, but are found', '', async (page) => {
  await page.locator('#mdbook-search-toggle').click();
  assert.doesNotMatch((await search(page, 'receipt')).slice(0, 10).join(), /internals|CHANGELOG/);
  assert.ok((await search(page, 'M10a')).slice(0, 3).includes('docs/internals/protocol/membership'));
});

const tab = (page, name) => page.getByRole('tab', { name }).first();
const selectedTabs = (page) => page.getByRole('tab', { selected: true }).allTextContents();
const shownCode = async (page) => (await page.locator('[role=tabpanel] pre:visible').allTextContents()).join();

visit('a tab switches the whole page, and other pages remember it', 'docs/learning/getting-started.html', async (page) => {
  assert.deepEqual(await selectedTabs(page), Array(5).fill('Rust'));
  assert.doesNotMatch(await shownCode(page), /funk dev/);
  await tab(page, 'Python').click();
  assert.deepEqual(await selectedTabs(page), Array(5).fill('Python'));
  assert.match(await shownCode(page), /pip install.*FastAPI.*8090.*uvicorn.*8080/s);
  assert.doesNotMatch(await shownCode(page), /axum|express|8081/);
  await see(tab(page, 'Python'), 'tabs');
  for (const chapter of ['calls', 'queries', 'rooms', 'sdks', 'steps']) {
    await page.goto(`${root}docs/building/${chapter}.html`);
    assert.deepEqual([...new Set(await selectedTabs(page))], ['Python'], chapter);
  }
});

visit('the arrow keys move between tabs, and do not turn the page', 'docs/building/calls.html', async (page) => {
  await tab(page, 'Rust').press('ArrowLeft');
  assert.deepEqual(await selectedTabs(page), ['TypeScript']);
  await page.keyboard.press('ArrowRight');
  await page.waitForLoadState('networkidle');
  assert.deepEqual([await selectedTabs(page), page.url()], [['Rust'], `${root}docs/building/calls.html`]);
});

visit('a search result opens the tab that has its word', 'docs/building/calls.html?highlight=dataclass', async (page) => {
  assert.deepEqual(await selectedTabs(page), ['Python']);
});

visit('the landing page fits a phone, and leads to Getting started', '', async (page) => {
  assert.equal(await page.title(), 'Durable state for every key - funk');
  await page.setViewportSize({ width: 390, height: 800 });
  await page.reload();
  assert.ok(await page.locator('#mdbook-content').evaluate((content) => content.scrollWidth <= content.clientWidth));
  await see(page.locator('main h1'), 'landing-phone');
  await page.locator('main').getByRole('link', { name: 'Get started' }).click();
  await page.waitForURL(`${root}docs/learning/getting-started.html`);
});

visit('the landing page and the README show the picture of a failover in both themes', '', async (page) => {
  for (const colorScheme of ['light', 'dark']) {
    await page.emulateMedia({ colorScheme });
    for (const name of ['index', 'README']) {
      await page.goto(`${root}${name}.html`);
      const image = page.locator('main img[src$="failover.svg"]').first();
      await image.evaluate((element) => element.decode());
      await see(image, `${name}-${colorScheme}`);
    }
  }
});

visit('the navigation leads to the drawings of states', '', async (page) => {
  for (const [chapter, drawing] of [['steps', 'job-states'], ['queries', 'index-states']]) {
    await page.locator(`#mdbook-sidebar a[href$="building/${chapter}.html"]`).click();
    const image = page.locator(`main img[src="${drawing}.svg"]`).first();
    await image.evaluate((element) => element.decode());
    await see(image, drawing);
  }
});

visit('blocks of Mermaid become pictures, in the theme of the reader', 'docs/internals/protocol.html', async (page) => {
  for (const [colorScheme, theme] of [['light', 'default'], ['dark', 'dark']]) {
    await page.emulateMedia({ colorScheme });
    await see(page.locator(`.diagram #diagram-${theme}-1`, { hasText: 'pong is lost' }), `diagram-${colorScheme}`);
  }
  assert.doesNotMatch(await page.locator('main').innerText(), /sequenceDiagram/);
  await page.goto(`${root}docs/building/rollouts.html`);
  await see(page.locator('.diagram svg', { hasText: 'Next owner' }), 'diagram-rollout');
});

visit('a path from a message of the program opens its page', 'docs/operating/archive.md#verify', async (page) => {
  await page.waitForURL(`${root}docs/operating/archive.html#verify`);
});

visit('a link that leaves docs/ shows its file', 'docs/learning/python.html', async (page) => {
  await page.locator('main a[href$="shop.py.html"]').first().click();
  await see(page.locator('h1:has-text("shop.py") + pre .hljs-keyword'), 'file');
});

visit('the reference of Python finds an inherited method', 'docs/reference.html', async (page) => {
  await follow(page, 'funk_cluster');
  await page.waitForURL('**/api/python/**');
  await page.locator('input[type=search]').fill('set_expiry');
  await page.locator('.search-result a[href$="#AsyncEntity.set_expiry"]').click();
  await see(page.locator('[id="AsyncEntity.set_expiry"] .docstring'), 'python');
  await page.getByRole('link', { name: 'The manual' }).first().click();
  await page.waitForURL(`${root}docs/learning/python.html`);
});

visit('the reference of TypeScript describes a method', 'docs/reference.html', async (page) => {
  await follow(page, 'funk-cluster');
  await page.locator('.col-content a[href$=".Job.html"]').first().click();
  await see(page.locator('section:has(> #step) .tsd-comment'), 'typescript');
  await page.getByRole('link', { name: 'The manual' }).first().click();
  await page.waitForURL(`${root}docs/learning/typescript.html`);
});

visit('the reference of Rust lists its types', 'docs/reference.html', async (page) => {
  await follow(page, 'funk_state');
  await see(page.locator('.item-table a[href="struct.Entity.html"]'), 'rust');
});
