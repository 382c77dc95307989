// Builds the two npm packages: the SDK, and the program for this machine's platform.
//
// Neither depends on the other. npm would look such a dependency up in the registry, where anyone could own these names.
// `.ci/tool release.publish` adds the dependencies once it has published the programs.
import { execFileSync } from 'node:child_process';
import { chmodSync, copyFileSync, cpSync, existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join, resolve } from 'node:path';
import { fileURLToPath } from 'node:url';

function fail(message) {
  console.error(message);
  process.exit(2);
}

if (process.argv.length !== 4) fail('usage: node sdk/typescript/pack.mjs FUNK FOLDER, where FUNK is the path of the program');
const [program, folder] = process.argv.slice(2).map((path) => resolve(path));
if (!existsSync(program)) fail(`${program} does not exist: build it as docs/platforms.md#building-the-program says`);
process.chdir(fileURLToPath(new URL('.', import.meta.url)));

const sdk = JSON.parse(readFileSync('package.json', 'utf8'));
const [, version] = execFileSync(program, ['--version'], { encoding: 'utf8' }).split(/\s/);
if (version !== sdk.version) fail(`the program is version ${version}, but the SDK is ${sdk.version}: build both from one commit`);

const npm = (...parameters) => execFileSync('npm', ['--loglevel', 'error', ...parameters], { stdio: 'inherit' });

function pack(manifest, addFiles) {
  const stage = mkdtempSync(join(tmpdir(), 'funk-pack-'));
  try {
    writeFileSync(join(stage, 'package.json'), JSON.stringify(manifest, null, 2));
    for (const licence of ['LICENSE-APACHE', 'LICENSE-MIT']) cpSync(join('../..', licence), join(stage, licence));
    cpSync('README.md', join(stage, 'README.md'));
    addFiles(stage);
    npm('pack', stage, '--pack-destination', folder);
  } finally {
    rmSync(stage, { recursive: true });
  }
}

mkdirSync(folder, { recursive: true });
if (!existsSync('node_modules/typescript')) npm('ci', '--include', 'dev', '--ignore-scripts', '--no-audit', '--no-fund');
rmSync('dist', { recursive: true, force: true });
npm('run', '--silent', 'build');
pack({ ...sdk, scripts: undefined, devDependencies: undefined }, (stage) => cpSync('dist', join(stage, 'dist'), { recursive: true }));

/** The C library, by the loader that is named at the start of the program. A static program needs none. */
function libc() {
  const start = readFileSync(program).toString('latin1', 0, 4096);
  if (start.includes('/ld-musl')) return ['musl'];
  return start.includes('/ld-linux') ? ['glibc'] : undefined;
}

const { platform, arch } = process;
const native = { name: `${sdk.name}-${platform}-${arch}`, version, description: `The program funk for ${platform} on ${arch}`, license: sdk.license };
pack({ ...native, repository: sdk.repository, os: [platform], cpu: [arch], libc: libc(), preferUnplugged: true }, (stage) => {
  // The program may be a symbolic link, which `cpSync` of Node 22 takes for a directory.
  copyFileSync(program, join(stage, 'funk'));
  chmodSync(join(stage, 'funk'), 0o755);
});
