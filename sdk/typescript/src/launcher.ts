#!/usr/bin/env node
// The command `funk` of the npm package.
import { spawn } from 'node:child_process';
import { existsSync, realpathSync, statSync } from 'node:fs';
import { constants } from 'node:os';
import { delimiter, join } from 'node:path';
import native from './program.cjs';

const PARENT_POLL_INTERVAL_MS = 200;
// A shim, as of pnpm or asdf, looks like the program but starts this script again. Some nesting is fine, as in `funk dev --test 'funk …'`.
const MAX_DEPTH = 4;

function fail(reason: string): never {
  console.error(`funk: ${reason}`);
  process.exit(127);
}

// npm puts this script on the PATH, and it must not start itself.
const isNative = (path: string) =>
  existsSync(path) && statSync(path).isFile() && !realpathSync(path).endsWith('.js') && !path.includes(join('node_modules', '.bin'));
const named = native.findProgram();
const candidates = named ? [named] : (process.env['PATH'] ?? '').split(delimiter).map((folder) => join(folder, 'funk'));
const program = candidates.find(isNative) ?? fail(`${named ? `${named} is not the program` : 'the program is missing'}; ${native.INSTALL_HINT}`);
const depth = Number(process.env['_FUNK_LAUNCHER_DEPTH'] ?? 0) + 1;
if (depth > MAX_DEPTH) fail(`${program} only starts this launcher again; ${native.INSTALL_HINT}`);

const child = spawn(program, process.argv.slice(2), { stdio: 'inherit', env: { ...process.env, _FUNK_LAUNCHER_DEPTH: String(depth) } });
child.on('error', (error) => fail(native.explain(error)));
child.on('exit', (status, signal) => process.exit(signal ? 128 + constants.signals[signal] : status));
for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP', 'SIGQUIT'] as const) process.on(signal, () => child.kill(signal));

// npx signals only the shell between itself and this script, which may exit without passing that on.
if (process.env['npm_command']) {
  const parent = process.ppid;
  const poll = setInterval(() => {
    if (process.ppid === parent) return;
    clearInterval(poll);
    child.kill('SIGTERM');
  }, PARENT_POLL_INTERVAL_MS);
}
