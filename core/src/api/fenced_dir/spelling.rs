//! Keeps `Ann` and `ann` from sharing a file where the file system ignores case.

use std::io;

use xxhash_rust::xxh3::xxh3_64;

use super::mount::Paths;
use super::{FencedError, io_error};

/// Fails if the token file exists under another spelling. `is_new`: the caller has just created it.
pub(super) fn check(paths: &Paths, is_new: bool) -> Result<(), FencedError> {
    match other_spelling(paths, is_new).map_err(io_error(&paths.content()))? {
        None => Ok(()),
        Some(existing) => Err(FencedError::CaseConflict {
            name: paths.file.clone(),
            existing,
        }),
    }
}

fn other_spelling(paths: &Paths, is_new: bool) -> io::Result<Option<String>> {
    // Nothing is ever created with this suffix.
    let ignores_case = paths.exists(&paths.hidden("TOKEN"))?;
    // Only a listing shows how an entry is spelt. It is slow in a large folder, so its result is recorded.
    let record = format!("name-{:016x}", xxh3_64(paths.file.as_bytes()));
    if !ignores_case || paths.exists(&paths.fence().join(&record))? {
        return Ok(None);
    }
    if !is_new {
        let entries = paths.list(&paths.dir)?;
        let mut names = entries
            .iter()
            .filter_map(|entry| entry.strip_prefix('.')?.strip_suffix(".token"));
        let other =
            names.find(|name| name.eq_ignore_ascii_case(&paths.file) && *name != paths.file);
        if let Some(other) = other {
            return Ok(Some(other.to_owned()));
        }
    }
    paths.create_in_fence(&record).map(|()| None)
}
