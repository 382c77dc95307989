// CommonJS in both builds, because `import.meta` and `require` each exist in only one of them.
// eslint-disable-next-line @typescript-eslint/no-require-imports
import fs = require('node:fs');

const PACKAGE = `funk-cluster-${process.platform}-${process.arch}`;

const INSTALL_HINT = `install ${PACKAGE} from where you got funk-cluster, or set FUNK_PROGRAM to the path of the program`;

/** The path of `funk`: from `FUNK_PROGRAM`, or else in the package for this platform. */
function findProgram(): string | undefined {
  try {
    return process.env['FUNK_PROGRAM'] || require.resolve(`${PACKAGE}/funk`);
  } catch {
    return undefined;
  }
}

/** Why the program did not start, and what to do. */
function explain({ code, path = '', message }: NodeJS.ErrnoException, cwd: string | URL = '.'): string {
  if (!fs.existsSync(cwd)) return `the working directory ${String(cwd)} does not exist`;
  if (path.includes('/') && fs.existsSync(path)) {
    if (code === 'EACCES') return `${path} is not executable; use chmod +x, and a file system without noexec`;
    // The kernel reports a missing loader as a missing program.
    if (code === 'ENOENT') return `${path} needs a loader that this system lacks, such as glibc's on Alpine; build funk here, and set FUNK_PROGRAM`;
  }
  return `${message}; ${INSTALL_HINT}`;
}

export = { explain, findProgram, INSTALL_HINT };
