#!/usr/bin/env node
// The command `funk` of the npm package.
import { spawn } from 'node:child_process';
import { existsSync, realpathSync } from 'node:fs';
import { constants } from 'node:os';
import { delimiter, join } from 'node:path';
import native from './program.cjs';

const PARENT_POLL_INTERVAL_MS = 200;

function fail(reason: string): never {
  console.error(`funk: ${reason}; ${native.INSTALL_HINT}`);
  process.exit(127);
}

// npm puts this script on the PATH, and it must not start itself.
const isNative = (path: string) => existsSync(path) && !realpathSync(path).endsWith('.js') && !path.includes(join('node_modules', '.bin'));
const named = native.findProgram();
const candidates = named ? [named] : (process.env['PATH'] ?? '').split(delimiter).map((folder) => join(folder, 'funk'));
const program = candidates.find(isNative) ?? fail(named ? `${named} is not the program` : 'the program is missing');

const child = spawn(program, process.argv.slice(2), { stdio: 'inherit' });
child.on('error', (error) => fail(error.message));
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
