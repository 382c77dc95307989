//! Creates files and directories that only their owner can read, because they hold users' data.

use std::fs::{DirBuilder, OpenOptions};
use std::path::Path;

#[cfg(unix)]
use crate::testing::mutants::{Mutant, mutated};

/// Options that give a new file the mode 0600. An existing file keeps its mode.
pub(crate) fn file() -> OpenOptions {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    if !mutated(Mutant::FilesFollowUmask) {
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    }
    options
}

/// A builder that gives a new directory the mode 0700.
pub(crate) fn dir() -> DirBuilder {
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    if !mutated(Mutant::FilesFollowUmask) {
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    }
    builder
}

/// Whether all users of the machine can read a file in this directory. It ignores the modes of the directory's parents.
#[cfg(unix)]
pub(crate) fn is_exposed(dir: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;

    let allows = |path: &Path, bits| path.metadata().is_ok_and(|found| found.mode() & bits != 0);
    let mut files = dir.read_dir().into_iter().flatten().flatten();
    allows(dir, 0o001) && files.any(|file| file.path().is_file() && allows(&file.path(), 0o004))
}

#[cfg(not(unix))]
pub(crate) fn is_exposed(_: &Path) -> bool {
    false
}
