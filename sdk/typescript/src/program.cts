// CommonJS in both builds, because `import.meta` and `require` each exist in only one of them.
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

export = { findProgram, INSTALL_HINT };
