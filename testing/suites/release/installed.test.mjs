// Tries the npm package that is installed in the current folder, also without its program. `.ci/tool release.sdks` runs it.
import assert from 'node:assert/strict';
import { spawnSync } from 'node:child_process';
import { cpSync, mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { tmpdir } from 'node:os';
import { join, resolve } from 'node:path';
import { after, test } from 'node:test';

const require = createRequire(resolve('package.json'));
const root = mkdtempSync(join(tmpdir(), 'funk installed '));
after(() => rmSync(root, { recursive: true }));
// As after `npm install --omit=optional`.
cpSync('node_modules/funk-cluster', join(root, 'sdk'), { recursive: true });
const launcher = join(root, 'sdk/dist/launcher.js');
const launch = (...folders) => spawnSync(process.execPath, [launcher, '--version'], { env: { PATH: folders.join(':') }, encoding: 'utf8' });

function folderWithFunk(script, mode = 0o755) {
  const folder = mkdtempSync(join(root, 'bin-'));
  writeFileSync(join(folder, 'funk'), script, { mode });
  return folder;
}

test('CommonJS loads each module, and the manifest', () => {
  for (const path of Object.keys(require('funk-cluster/package.json').exports)) require(join('funk-cluster', path));
});

test('the launcher finds the program on the PATH, behind a folder of its name', () => {
  mkdirSync(join(root, 'funk'));
  assert.match(launch(root, resolve(`node_modules/funk-cluster-${process.platform}-${process.arch}`)).stdout, /^funk \d/);
});

test('the launcher does not start itself without end through a shim', () => {
  const shim = `#!/bin/sh\nexport CALLS=$((CALLS + 1))\n[ $CALLS -lt 8 ] && exec '${process.execPath}' '${launcher}'\n`;
  const { status, stderr } = launch(folderWithFunk(shim));
  assert.match(stderr, /starts this launcher again; install/);
  assert.equal(status, 127);
});

test('the launcher says why a program that exists does not start', () => {
  assert.match(launch(folderWithFunk('#!/bin/sh\n', 0o644)).stderr, /is not executable/);
  assert.match(launch(folderWithFunk('#!/no/such/loader\n')).stderr, /needs a loader/);
});

test('a test cluster does not blame the program for a missing working directory', async () => {
  const { Cluster } = require('funk-cluster/testing');
  await assert.rejects(Cluster.start({ command: ['true'], cwd: join(root, 'missing') }), /missing does not exist/);
});
