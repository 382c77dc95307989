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

let server, browser, root;

before(async () => {
  // The site is below a path, as on GitHub Pages.
  server = spawn('python3', ['-u', '-m', 'http.server', '--bind', '127.0.0.1', '--directory', dirname(SITE), '0'], { stdio: ['ignore', 'pipe', 'ignore'] });
  const [line] = await once(createInterface(server.stdout), 'line');
  root = `http://127.0.0.1:${/port (\d+)/.exec(line)[1]}/${basename(SITE)}/`;
  browser = await chromium.launch({ executablePath: CHROMIUM, args: ['--disable-gpu', '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'] });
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
    await read(page);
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
  const results = page.locator('#mdbook-searchresults a[href*="highlight=idempotency"]');
  await see(results, 'search');
  await results.first().click();
  await page.waitForURL(`${root}docs/**`);
  await see(page.locator('main mark', { hasText: 'idempotency' }), 'result');
});

visit('a search finds flags, and names inside code', 'docs/limits.html', async (page) => {
  await page.locator('#mdbook-search-toggle').click();
  for (const [query, chapter] of [['signalJob', 'steps'], ['keyed_by', 'python'], ['job_outcome', 'steps'], ['--at', 'archive']]) {
    await page.locator('#mdbook-searchbar').fill(query);
    await page.keyboard.press('End');
    await page.locator(`#mdbook-searchresults a[href*="/${chapter}.html?highlight=${query}#"]`).first().waitFor();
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
