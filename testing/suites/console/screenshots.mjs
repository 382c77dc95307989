// Takes the manual's two pictures of the console. With FUNK_SCREENSHOTS, it also takes one of each view: light, dark and narrow.
import { launch, open, orderKeys, placeOrders, settings, settled, shop } from './browser.mjs';

const FOLDER = process.env.FUNK_SCREENSHOTS;
const LOOKS = {
  light: {},
  dark: { colorScheme: 'dark' },
  narrow: { viewport: { width: 380, height: 800 } },
};
const VIEWS = {
  overview: [''],
  jobs: ['jobs'],
  failed: ['entity', { kind: 'order', key: 'A-1007' }],
  queued: ['entity', { kind: 'order', key: 'A-3001' }],
  waiting: ['entity', { kind: 'order', key: 'A-2001' }],
  note: ['entity', { kind: 'note', key: 'memo' }],
  entities: ['entities'],
  index: ['entities', { kind: 'order', index: 'status', term: 'unpaid' }],
  messages: ['messages'],
  timers: ['timers'],
  load: ['load'],
};

async function show(page, [view, parameters]) {
  await page.visit(view, parameters);
  await page.reload();
  await settled(page);
}

async function takeForManual(browser) {
  const page = await open(browser, settings.writer, { viewport: { width: 1040, height: 690 } });
  await page.getByRole('link', { name: '50 jobs have failed' }).waitFor();
  for (const [name, view] of [['jobs', VIEWS.jobs], ['timeline', VIEWS.failed]]) {
    await show(page, view);
    await page.screenshot({ path: `${settings.manual}/console-${name}.png` });
  }
}

async function takeAll(browser) {
  await shop('POST', 'note', 'memo', '-1');
  const operator = await open(browser, settings.writer);
  await show(operator, VIEWS.load);
  await operator.getByRole('button', { name: 'Pause…' }).click();
  await operator.getByRole('button', { name: 'Pause', exact: true }).click();
  await operator.getByText('Paused').waitFor();
  await operator.close();
  await placeOrders(orderKeys(3001, 7), { arePaid: true });
  for (const [look, options] of Object.entries(LOOKS)) {
    const page = await open(browser, settings.writer, options);
    await page.getByRole('link', { name: 'Timers fail' }).waitFor();
    for (const [name, view] of Object.entries(VIEWS)) {
      await show(page, view);
      await page.screenshot({ path: `${FOLDER}/console-${name}-${look}.png`, fullPage: true });
    }
    await show(page, VIEWS.jobs);
    await page.getByRole('button', { name: 'Resume all' }).click();
    await page.getByRole('button', { name: 'Resume 50 jobs' }).waitFor();
    await page.screenshot({ path: `${FOLDER}/console-dialog-${look}.png` });
    await page.close();
  }
}

await placeOrders(orderKeys(1001, 50), { arePaid: true });
await placeOrders(orderKeys(2001, 12), { arePaid: false });
const browser = await launch();
try {
  await takeForManual(browser);
  if (FOLDER) await takeAll(browser);
} finally {
  await browser.close();
}
