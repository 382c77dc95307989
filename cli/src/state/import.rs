//! `funk state import`: its input and its output.

use std::fs::File;
use std::io::{self, Cursor, Read, Seek};
use std::path::Path;

use funk::runtime::Environment;
use funk_state::EntityClient;
use funk_state::import::{Options, Phase, Progress};

use crate::failure::Failure;
use crate::output::errln;

/// A longer pipe is copied to a temporary file.
const MAX_BUFFERED_BYTES: u64 = 64 << 20;

trait Input: Read + Seek {}

impl<T: Read + Seek> Input for T {}

/// An import reads its file several times.
fn buffer(mut pipe: impl Read, max_bytes: u64) -> io::Result<Box<dyn Input>> {
    let mut start = Vec::new();
    if (pipe.by_ref().take(max_bytes).read_to_end(&mut start)? as u64) < max_bytes {
        return Ok(Box::new(Cursor::new(start)));
    }
    let name = format!("funk-import-{:x}", Environment::current().next_seed());
    let (path, mut options) = (std::env::temp_dir().join(name), File::options());
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let copied = options.read(true).write(true).create_new(true).open(&path);
    let copied = copied.and_then(|mut file| {
        // It stays open, and vanishes however the process ends.
        std::fs::remove_file(&path)?;
        io::copy(&mut start.chain(pipe), &mut file).map(|_| file)
    });
    match copied {
        Ok(file) => Ok(Box::new(file)),
        Err(error) => Err(io::Error::other(format!(
            "it cannot be copied to {}: {error}; set TMPDIR, or pass a file",
            path.display()
        ))),
    }
}

fn open(path: &Path) -> io::Result<Box<dyn Input>> {
    if path.to_str() == Some("-") {
        return buffer(io::stdin(), MAX_BUFFERED_BYTES);
    }
    let file = File::open(path)?;
    match file.metadata()?.is_file() {
        true => Ok(Box::new(file)),
        false => buffer(file, MAX_BUFFERED_BYTES),
    }
}

pub(super) async fn run(
    entities: &EntityClient,
    path: &Path,
    options: Options,
    json: bool,
) -> Result<u8, Failure> {
    let input = tokio::task::block_in_place(|| open(path))
        .map_err(|error| Failure::error(format!("{} cannot be read: {error}", path.display())))?;
    let bar = super::progress(None, "{spinner} {msg}: line {human_pos}");
    let progress = |progress: Progress| {
        bar.set_position(progress.lines);
        bar.set_message(match progress.phase {
            Phase::Checking => "checking",
            Phase::Messages => "importing messages",
            _ => "importing entities",
        });
    };
    let summary = entities.import_file(input, options, progress).await;
    bar.finish_and_clear();
    let summary = summary.map_err(Failure::error)?;
    for warning in &summary.warnings {
        errln!("funk state: warning: {warning}");
    }
    if json {
        let line = serde_json::to_string(&summary).map_err(Failure::error)?;
        return crate::write_out(&(line + "\n"));
    }
    let mut text = format!("{} entities imported", summary.entities);
    if options.allow_delete {
        text += &format!(", {} deleted", summary.deleted);
    }
    if summary.messages + summary.discarded_messages > 0 {
        text += &format!(
            "; {} messages imported in place of {} that were waiting",
            summary.messages, summary.discarded_messages
        );
    }
    errln!("{text}");
    Ok(0)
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
