//! The input of an import or a restore. Both check all of it before they change anything, so they read it more than once.

use std::fs::File;
use std::io::{self, Cursor, Read, Seek, Write};
use std::path::Path;

use funk::runtime::Environment;
use funk::wal::disk::Disk;
use funk::wal::files::{Files, STEP_BYTES};
use indicatif::ProgressFinish;

/// A longer pipe is copied to a temporary file.
const MAX_BUFFERED_BYTES: u64 = 64 << 20;

pub(super) trait Input: Read + Seek {}

impl<T: Read + Seek> Input for T {}

fn buffer(mut pipe: impl Read, max_bytes: u64) -> io::Result<Box<dyn Input>> {
    let mut start = Vec::new();
    if (pipe.by_ref().take(max_bytes).read_to_end(&mut start)? as u64) < max_bytes {
        return Ok(Box::new(Cursor::new(start)));
    }
    let name = format!("funk-input-{:x}", Environment::current().next_seed());
    let (path, mut options) = (std::env::temp_dir().join(name), File::options());
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let copied = options.read(true).write(true).create_new(true).open(&path);
    let copied = copied.and_then(|mut file| {
        // It stays open, and vanishes however the process ends.
        std::fs::remove_file(&path)?;
        copy_to_temporary(start.chain(pipe), &mut file).map(|()| file)
    });
    match copied {
        Ok(file) => Ok(Box::new(file)),
        Err(error) => Err(io::Error::other(format!(
            "it cannot be copied to {}: {error}; set TMPDIR, or pass a file",
            path.display()
        ))),
    }
}

/// Leaves a node's reserve free, because a pod's `TMPDIR` is on the volume of its node.
fn copy_to_temporary(mut input: impl Read, file: &mut File) -> io::Result<()> {
    let (disk, mut step) = (Disk::open(&std::env::temp_dir())?, Vec::new());
    while input.by_ref().take(STEP_BYTES).read_to_end(&mut step)? > 0 {
        if disk
            .space()
            .is_some_and(|space| space.available < space.reserve() + STEP_BYTES)
        {
            return Err(io::Error::other("that disk would be nearly full"));
        }
        file.write_all(&step)?;
        step.clear();
    }
    Ok(())
}

pub(super) fn with_progress(input: impl Read, bytes: Option<u64>) -> impl Read {
    let template = match bytes {
        Some(_) => "{wide_bar} {bytes} of {total_bytes}",
        None => "{spinner} {bytes} read",
    };
    let bar = super::progress(bytes, template).with_finish(ProgressFinish::AndClear);
    bar.wrap_read(input)
}

/// `-` stands for standard input.
pub(super) fn open(path: &Path) -> io::Result<Box<dyn Input>> {
    if path.to_str() == Some("-") {
        #[cfg(unix)]
        if let Some(file) = redirected_file() {
            return Ok(Box::new(file));
        }
        return buffer(with_progress(io::stdin(), None), MAX_BUFFERED_BYTES);
    }
    let file = File::open(path)?;
    match file.metadata()?.is_file() {
        true => Ok(Box::new(file)),
        false => buffer(file, MAX_BUFFERED_BYTES),
    }
}

/// Standard input, if it is a whole regular file, as with `< FILE`.
#[cfg(unix)]
fn redirected_file() -> Option<File> {
    use std::os::fd::AsFd;

    let mut file = File::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
    (file.metadata().ok()?.is_file() && file.stream_position().ok()? == 0).then_some(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pipe_of_any_length_can_be_read_again() {
        for max_bytes in [3, 5, 6] {
            let (mut input, mut text) = (buffer(&b"lines"[..], max_bytes).unwrap(), String::new());
            input.rewind().unwrap();
            input.read_to_string(&mut text).unwrap();
            assert_eq!(text, "lines");
        }
    }
}
