//! A file in `TMPDIR` that vanishes however the process ends.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};

use funk::runtime::Environment;
use funk::wal::disk::Disk;
use funk::wal::files::{Files, STEP_BYTES};

/// It leaves a node's reserve free, because a pod's `TMPDIR` is on the volume of its node.
pub(super) struct Temporary {
    file: File,
    disk: Disk,
    /// How many bytes may be written before the free space is checked again.
    allowance: usize,
}

fn explained(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!(
        "a temporary file cannot be written in {}: {error}; set TMPDIR",
        std::env::temp_dir().display()
    ))
}

impl Temporary {
    pub(super) fn create() -> io::Result<Self> {
        let (folder, mut options) = (std::env::temp_dir(), File::options());
        let path = folder.join(format!("funk-{:x}", Environment::current().next_seed()));
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let file = options.read(true).write(true).create_new(true).open(&path);
        let file = file.and_then(|file| std::fs::remove_file(&path).map(|()| file));
        Ok(Self {
            file: file.map_err(explained)?,
            disk: Disk::open(&folder).map_err(explained)?,
            allowance: STEP_BYTES as usize,
        })
    }
}

impl Write for Temporary {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.allowance == 0 {
            let space = self.disk.space();
            if space.is_some_and(|space| space.available < space.reserve() + STEP_BYTES) {
                return Err(explained("that disk would be nearly full"));
            }
            self.allowance = STEP_BYTES as usize;
        }
        let allowed = &bytes[..bytes.len().min(self.allowance)];
        let written = self.file.write(allowed).map_err(explained)?;
        self.allowance -= written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for Temporary {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read(buffer)
    }
}

impl Seek for Temporary {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}
