//! The entities that `--only` and `--keys-from` select.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use funk::internal::text::Decoder;
use funk::runtime::Environment;
use funk_state::internal::archive::Selection;
use funk_state::limits::MAX_KEY_BYTES;

use crate::failure::Failure;
use crate::state::backup;

const CHUNK_BYTES: u64 = 64 << 10;
/// A printed command has at most so many keys.
const MAX_PRINTED_KEYS: usize = 20;

/// One key on each line. Empty lines are skipped.
fn read_keys(mut input: impl Read) -> io::Result<BTreeSet<Bytes>> {
    let (mut keys, mut decoder) = (BTreeSet::new(), Decoder::new());
    let (mut text, mut complete_lines) = (String::new(), 0);
    loop {
        let mut chunk = Vec::new();
        let is_last = input.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)? == 0;
        let decoded = decoder.push(&chunk, is_last, &mut text);
        decoded.map_err(|error| io::Error::other(error.to_string()))?;
        let mut rest = String::new();
        for line in text.split_inclusive('\n') {
            let key = line.trim_end_matches(['\r', '\n']);
            if key.len() > MAX_KEY_BYTES || line.len() > MAX_KEY_BYTES + "\r\n".len() {
                let number = complete_lines + 1;
                return Err(io::Error::other(format!(
                    "line {number} is longer than any key"
                )));
            }
            if line.ends_with('\n') || is_last {
                complete_lines += 1_u64;
                keys.extend((!key.is_empty()).then(|| Bytes::from(key.to_owned())));
            } else {
                rest = line.to_owned();
            }
        }
        text = rest;
        match is_last {
            true if keys.is_empty() => return Err(io::Error::other("it has no key")),
            true => return Ok(keys),
            false => {}
        }
    }
}

/// From the values of `--only` and `--keys-from`.
pub(super) fn selection(only: &[String], keys_from: Option<&Path>) -> Result<Selection, Failure> {
    let Some((kind, keys)) = only.split_first() else {
        return Ok(Selection::All);
    };
    let mut keys = BTreeSet::from_iter(keys.iter().cloned().map(Bytes::from));
    if let Some(path) = keys_from {
        let read = match backup::is_standard(path) {
            true => read_keys(io::stdin().lock()),
            false => File::open(path).and_then(read_keys),
        };
        let failure = |error| Failure::bad_arguments(format!("{}: {error}", backup::source(path)));
        keys.extend(read.map_err(failure)?);
    }
    Ok(match keys.is_empty() {
        true => Selection::Kind(kind.clone()),
        false => Selection::Keys(kind.clone(), keys),
    })
}

/// Whether a later command could not read the same keys there, as with standard input or a pipe.
pub(super) fn is_read_once(path: &Path) -> bool {
    backup::is_standard(path) || path.starts_with("/dev") || !path.is_file()
}

/// Moves keys that cannot be read again into the values of `--only`, or else into a file, which it returns.
pub(super) fn keep(
    keys: &BTreeSet<Bytes>,
    only: &mut Vec<String>,
) -> Result<Option<PathBuf>, Failure> {
    let keys = keys
        .iter()
        .map(|key| String::from_utf8_lossy(key).into_owned());
    let keys = Vec::from_iter(keys.filter(|key| !only[1..].contains(key)));
    let is_argument = |key: &String| !key.starts_with('-') && !key.contains(char::is_control);
    if keys.len() <= MAX_PRINTED_KEYS && keys.iter().all(is_argument) {
        only.extend(keys);
        return Ok(None);
    }
    let name = format!("funk-keys-{:x}", Environment::current().next_seed());
    let (path, mut options) = (std::env::temp_dir().join(name), File::options());
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let file = options.write(true).create_new(true).open(&path);
    match file.and_then(|mut file| writeln!(file, "{}", keys.join("\n"))) {
        Ok(()) => Ok(Some(path)),
        Err(error) => Err(Failure::error(format!(
            "the keys cannot be kept in {} for an undo: {error}; set TMPDIR",
            path.display()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_has_one_key_on_each_line() {
        let text = "\u{feff}b c\r\n\r\n\nä\nb c\r\nlast";
        let utf16 = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        for file in [text.as_bytes(), &utf16] {
            assert_eq!(
                Vec::from_iter(read_keys(file).unwrap()),
                ["b c", "last", "ä"]
            );
        }
        let long = String::from_iter((0..30_000).map(|key| format!("ä{key}\r\n")));
        assert_eq!(read_keys(long.as_bytes()).unwrap().len(), 30_000);
        assert!(read_keys(&b"\n"[..]).is_err());
        assert!(read_keys(&b"ann\nm\xfcller\n"[..]).is_err());
        assert!(read_keys(io::repeat(b'k')).is_err());
    }
}
