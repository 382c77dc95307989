// Follows docs/learning/typescript.md in the project of *Getting started*, with the packages in the folder PACKAGES. The tests build on each other.
import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { cpSync, mkdirSync, mkdtempSync, readdirSync, readFileSync, readlinkSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after, test } from 'node:test';
import { setTimeout } from 'node:timers/promises';

const read = (page) => readFileSync(new URL(`../../../docs/learning/${page}.md`, import.meta.url), 'utf8');
const blocksOf = (text) => [...text.matchAll(/^```\w+\n(.*?)^```/gms)].map(([, code]) => code);
const gettingStarted = (text) => blocksOf(read('getting-started')).find((code) => code.includes(text));
// The lines before these build the packages.
const install = /^mkdir .*/ms.exec(gettingStarted('npm install'))[0];
const [shop, start] = [gettingStarted('express()'), gettingStarted('node shop.mjs').replace(' --console 8090', '')];
const section = read('typescript').split('\n## ').find((text) => text.startsWith('Test the shop'));
const [unitTest, runUnitTest, chaosTest, runChaosTest, inMemory, ...others] = blocksOf(section);
assert.deepEqual(others, [], 'each block of the section needs a test');

const root = mkdtempSync(join(tmpdir(), 'funk-quickstart-'));
const project = join(root, 'shop');
cpSync(process.env.PACKAGES, join(root, 'funk-packages'), { recursive: true });

const env = {
  ...Object.fromEntries(Object.entries(process.env).filter(([name]) => !/^(FUNK_|NODE_TEST_)/.test(name))),
  PATH: join(root, 'bin'),
  // Saves processor time in an unoptimised build.
  FUNK_SHARDS: '16',
  // Later releases of Express and its dependencies must not change the result.
  npm_config_before: '2026-12-30',
  npm_config_prefer_offline: 'true',
  npm_config_audit: 'false',
  npm_config_update_notifier: 'false',
};
mkdirSync(env.PATH);
for (const tool of ['node', 'npm', 'npx', 'sh', 'mkdir', 'curl']) {
  symlinkSync(execFileSync('sh', ['-c', `command -v ${tool}`], { encoding: 'utf8' }).trim(), join(env.PATH, tool));
}

/** The processes that these tests have started, directly or not. */
function survivors() {
  return readdirSync('/proc').filter((pid) => {
    try {
      return readlinkSync(`/proc/${pid}/cwd`).startsWith(root);
    } catch {
      return false;
    }
  });
}

after(() => {
  for (const pid of survivors()) process.kill(Number(pid), 'SIGKILL');
  rmSync(root, { recursive: true, maxRetries: 3 });
});

/** Runs a block as it is written, but on a free port, and with events for `ready`. */
function shell(script, options) {
  const child = spawn('sh', ['-ec', script.replace('funk dev ', 'funk dev --json --http 127.0.0.1:0 ')], { cwd: project, env, ...options });
  const result = { stdout: '', stderr: '' };
  for (const name of ['stdout', 'stderr']) child[name].on('data', (chunk) => (result[name] += chunk));
  const ended = once(child, 'close').then(([status]) => ({ ...result, status }));
  async function ready() {
    for (;;) {
      const line = result.stdout.match(/^.*"ready".*\n/m);
      if (line) return JSON.parse(line[0]).url;
      await Promise.race([once(child.stdout, 'data'), ended.then(({ stderr }) => assert.fail(stderr))]);
    }
  }
  return { child, ended, ready };
}

async function succeed(script, options) {
  const { status, stdout, stderr } = await shell(script, options).ended;
  assert.equal(status, 0, stdout + stderr);
  return stdout;
}

const save = (code, name = code.match(/^\/\/ (\S+)/)[1]) => writeFileSync(join(project, name), code);

test('the packages have no scripts, and ask the registry for nothing', async (t) => {
  const asked = [];
  const registry = createServer((request, response) => {
    asked.push(request.url);
    response.writeHead(404).end();
  });
  await once(registry.listen(0, '127.0.0.1'), 'listening');
  t.after(() => registry.close());
  const options = { cwd: mkdtempSync(join(root, 'bare-')) };
  const add = (files) => succeed(`npm install --registry http://127.0.0.1:${registry.address().port} ../funk-packages/${files}`, options);
  writeFileSync(join(options.cwd, 'package.json'), '{}');
  await add('funk-cluster-[0-9]*.tgz');
  assert.match((await shell('npx --offline --no -- funk --version', options).ended).stderr, /the program is missing; install/);
  await add('*.tgz');
  assert.match(await succeed('npx --offline --no -- funk --version', options), /^funk \d/);
  assert.deepEqual(asked, []);
  const native = join(options.cwd, `node_modules/funk-cluster-${process.platform}-${process.arch}/package.json`);
  if (process.report.getReport().header.glibcVersionRuntime) assert.deepEqual(JSON.parse(readFileSync(native, 'utf8')).libc, ['glibc']);
  assert.doesNotMatch(readFileSync(join(options.cwd, 'package-lock.json'), 'utf8'), /hasInstallScript/);
});

test('a cart survives a restart', async () => {
  await succeed(install, { cwd: join(root, 'funk-packages') });
  save(shop, 'shop.mjs');
  for (const [items, signal] of [[['figs'], 'SIGINT'], [['figs', 'figs'], 'SIGTERM']]) {
    const { child, ready, ended } = shell(`exec ${start}`);
    assert.deepEqual(JSON.parse(await succeed(`curl -d figs ${await ready()}/carts/ann`)), { items });
    child.kill(signal);
    assert.equal((await ended).status, 0);
  }
});

test('npx passes on the exit status, Ctrl-C and SIGTERM', async () => {
  const npx = 'exec npx --offline --no -- funk dev --nodes 1 --data-dir npx --key path:1';
  assert.equal((await shell(`${npx} --test 'exit 7' -- node shop.mjs`).ended).status, 7);
  for (const stop of [(pid) => process.kill(-pid, 'SIGINT'), (pid) => process.kill(pid, 'SIGTERM')]) {
    const { child, ready, ended } = shell(`${npx} -- node shop.mjs`, { detached: true });
    await ready();
    assert.ok(survivors().length >= 4);
    stop(child.pid);
    await ended;
  }
});

test('its test passes', async () => {
  save(unitTest);
  assert.match(await succeed(runUnitTest), /pass 1/);
});

// Too long for the gate.
if (process.env.WITH_CHAOS) {
  test('its chaos test passes', async () => {
    save(chaosTest);
    await succeed(runChaosTest);
  });

  test('the same chaos test catches a cart in memory', async () => {
    save(shop.replace(/^.*cart\.update.*\n/m, inMemory), 'shop.mjs');
    const { status, stderr } = await shell(runChaosTest).ended;
    assert.equal(status, 1, stderr);
    assert.match(stderr, /\d+ !== \d+/);
  });
}

test('no process is left', { timeout: 60_000 }, async ({ signal }) => {
  while (survivors().length > 0) await setTimeout(50, undefined, { signal });
});
