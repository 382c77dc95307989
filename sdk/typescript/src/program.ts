import { createRequire } from 'node:module';

const PACKAGE = `funk-cluster-${process.platform}-${process.arch}`;

export const INSTALL_HINT = `install the file ${PACKAGE}-VERSION.tgz, or set FUNK_PROGRAM to the path of the program`;

/** The path of `funk`: from `FUNK_PROGRAM`, or else in the package for this platform. */
export function findProgram(): string | undefined {
  try {
    return process.env['FUNK_PROGRAM'] || createRequire(import.meta.url).resolve(`${PACKAGE}/funk`);
  } catch {
    return undefined;
  }
}
