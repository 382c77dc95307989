//! `.NAME.token`: the lock of a file, and its newest token in decimal digits. In a folder of 0.1.0, it is the only record of the token.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::oneshot;

use super::mount::{Paths, if_exists};
use super::{FencedError, check_token, io_error};
use crate::types::backoff::Backoff;
use crate::types::ids::Epoch;

/// Digits of a token in its file: always as many, so that one write replaces them all.
const DIGITS: usize = 20;
/// The waits for a lock. They grow, because a suspended holder may keep it for a long time.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(50));

/// Locked until it is dropped, unless the file system takes the lock away.
pub(super) struct TokenFile {
    file: File,
    path: PathBuf,
    /// This operation created it.
    pub(super) is_new: bool,
}

impl TokenFile {
    /// Opens and locks it, unless the caller gives up first.
    #[allow(clippy::disallowed_methods, reason = "on a thread of its own")]
    pub(super) fn lock(paths: &Paths, caller: &oneshot::Sender<()>) -> Result<Self, FencedError> {
        let path = paths.hidden("token");
        let (file, is_new) = open(paths, &path).map_err(io_error(&path))?;
        let mut backoff = BACKOFF.first;
        loop {
            let tried = paths.mount.try_lock(&file);
            // Checked after the lock was taken: if the caller gives up later, whatever it does next has to wait for this work.
            if caller.is_closed() {
                return Err(io_error(&path)(ErrorKind::Interrupted.into()));
            }
            match tried {
                Ok(()) => return Ok(Self { file, path, is_new }),
                Err(TryLockError::WouldBlock) => std::thread::sleep(backoff),
                Err(TryLockError::Error(error)) => return Err(io_error(&path)(error)),
            }
            backoff = BACKOFF.after(backoff);
        }
    }

    /// Records the token, unless the file has a newer one.
    pub(super) fn claim(&mut self, token: Epoch) -> Result<(), FencedError> {
        let newest = self.raise_to(token).map_err(io_error(&self.path))?;
        check_token(token, newest)
    }

    /// Returns the token that was there.
    fn raise_to(&mut self, token: Epoch) -> io::Result<Epoch> {
        let mut text = String::new();
        self.file.rewind()?;
        self.file.read_to_string(&mut text)?;
        let newest = match text.trim_end() {
            "" => 0,
            digits => digits.parse().map_err(|_| {
                io::Error::new(ErrorKind::InvalidData, "the file does not contain a token")
            })?,
        };
        if newest < token.0 {
            let line = format!("{:0DIGITS$}\n", token.0);
            self.file.rewind()?;
            self.file.write_all(line.as_bytes())?;
            self.file.sync_all()?;
        }
        Ok(Epoch(newest))
    }
}

/// The file, and whether it was created.
fn open(paths: &Paths, path: &Path) -> io::Result<(File, bool)> {
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    let existing = paths.mount.lookup(path).and_then(|path| options.open(path));
    if let Some(file) = if_exists(existing)? {
        return Ok((file, false));
    }
    let path = paths.mount.create(path);
    match options.clone().create_new(true).open(&path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            Ok((options.create(true).truncate(false).open(&path)?, false))
        }
        created => Ok((created?, true)),
    }
}
