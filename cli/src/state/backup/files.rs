//! The files that hold a backup until it is complete.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use funk::runtime::Environment;

const SUFFIX: &str = ".partial";
/// The length of the random part of a name.
const DIGITS: usize = 8;

/// A file beside its target, which only its owner can read. It is removed when it is dropped.
pub(crate) struct Partial {
    pub(crate) file: File,
    path: PathBuf,
}

impl Partial {
    pub(crate) fn create(target: &Path) -> io::Result<Self> {
        let random = Environment::current().next_seed() as u32;
        let path = target.with_added_extension(format!("{random:0DIGITS$x}{SUFFIX}"));
        let mut options = File::options();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let file = options
            .read(true)
            .write(true)
            .create_new(true)
            .open(&path)?;
        // Shows `remove_abandoned` that the file is in use. Where there are no locks, that removes nothing.
        _ = file.try_lock();
        Ok(Self { file, path })
    }

    /// Replaces the target, durably.
    pub(crate) fn persist(self, target: &Path) -> io::Result<()> {
        self.file.sync_all()?;
        std::fs::rename(&self.path, target)?;
        #[cfg(unix)]
        File::open(target.parent().unwrap_or(target))?.sync_all()?;
        Ok(())
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        _ = std::fs::remove_file(&self.path);
    }
}

/// Removes the partial files of this target whose processes were killed.
pub(crate) fn remove_abandoned(target: &Path) {
    let (Some(folder), Some(name)) = (target.parent(), target.file_name()) else {
        return;
    };
    for entry in folder.read_dir().into_iter().flatten().flatten() {
        if is_partial_of(name, &entry.file_name())
            && entry.file_type().is_ok_and(|kind| kind.is_file())
            // NFS locks only files that are open for writing.
            && let Ok(file) = File::options().write(true).open(entry.path())
            && file.try_lock().is_ok()
        {
            _ = std::fs::remove_file(entry.path());
        }
    }
}

fn is_partial_of(target: &OsStr, name: &OsStr) -> bool {
    let rest = name
        .as_encoded_bytes()
        .strip_prefix(target.as_encoded_bytes());
    rest.and_then(|rest| rest.strip_prefix(b".")?.strip_suffix(SUFFIX.as_bytes()))
        .is_some_and(|random| random.len() == DIGITS && random.iter().all(u8::is_ascii_hexdigit))
}
