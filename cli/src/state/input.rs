//! The input of an import or a restore. Both check all of it before they change anything, so they read it more than once.

use std::fs::File;
use std::io::{self, Cursor, Read, Seek};
use std::path::Path;

use indicatif::ProgressFinish;

use super::temporary::Temporary;

/// A longer pipe is copied to a temporary file.
const MAX_BUFFERED_BYTES: u64 = 64 << 20;

pub(super) trait Input: Read + Seek {}

impl<T: Read + Seek> Input for T {}

fn buffer(mut pipe: impl Read, max_bytes: u64) -> io::Result<Box<dyn Input>> {
    let mut start = Vec::new();
    if (pipe.by_ref().take(max_bytes).read_to_end(&mut start)? as u64) < max_bytes {
        return Ok(Box::new(Cursor::new(start)));
    }
    let mut file = Temporary::create()?;
    io::copy(&mut start.chain(pipe), &mut file)?;
    Ok(Box::new(file))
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
