//! The formats of libpq's password file and service file.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use crate::types::error::Error;

/// Many times a bundle of all public CAs.
const MAX_FILE_BYTES: u64 = 8 << 20;

pub(super) fn read(what: &str, path: &Path) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)) {
        Ok(length) if length as u64 <= MAX_FILE_BYTES => Ok(bytes),
        Ok(_) => Err(unreadable(
            what,
            path,
            &format!("it is longer than {MAX_FILE_BYTES} bytes"),
        )),
        Err(error) => Err(unreadable(what, path, &error)),
    }
}

pub(super) fn unreadable(what: &str, path: &Path, reason: &dyn std::fmt::Display) -> Error {
    Error::invalid(format!(
        "{what} {} cannot be read: {reason}",
        path.display()
    ))
}

/// The password of the first line that matches host, port, database and user.
pub(crate) fn password(file: &[u8], wanted: [&str; 4]) -> Option<Vec<u8>> {
    let lines = file.split(|byte| *byte == b'\n');
    lines
        .filter(|line| !line.starts_with(b"#"))
        .find_map(|line| {
            let mut line = line.strip_suffix(b"\r").unwrap_or(line);
            for wanted in wanted {
                line = line
                    .strip_prefix(b"*:")
                    .or_else(|| skip_field(line, wanted))?;
            }
            let mut password = Vec::new();
            while !line.starts_with(b":")
                && let Some((byte, rest)) = unescape(line)
            {
                password.push(byte);
                line = rest;
            }
            Some(password)
        })
}

/// As in libpq, the colons of an IPv6 address need no backslash.
fn skip_field<'a>(mut line: &'a [u8], wanted: &str) -> Option<&'a [u8]> {
    for wanted in wanted.bytes() {
        (_, line) = unescape(line).filter(|(byte, _)| *byte == wanted)?;
    }
    line.strip_prefix(b":")
}

fn unescape(line: &[u8]) -> Option<(u8, &[u8])> {
    match line {
        [b'\\', byte, rest @ ..] | [byte, rest @ ..] => Some((*byte, rest)),
        [] => None,
    }
}

/// The parameters in the section `[name]`, if there is one.
pub(crate) fn service<'a>(
    file: &'a str,
    name: &str,
) -> Result<Option<Vec<(&'a str, &'a str)>>, Error> {
    let (mut lines, heading) = (
        file.lines().map(str::trim).zip(1_u64..),
        format!("[{name}]"),
    );
    if !lines.any(|(line, _)| line.starts_with(&heading)) {
        return Ok(None);
    }
    lines
        .take_while(|(line, _)| !line.starts_with('['))
        .filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
        .map(|(line, number)| {
            let invalid = || {
                Error::invalid(format!(
                    "line {number} of the PostgreSQL service file must be NAME=VALUE"
                ))
            };
            line.split_once('=')
                .filter(|(name, _)| !name.contains([' ', ':']))
                .ok_or_else(invalid)
        })
        .collect::<Result<_, _>>()
        .map(Some)
}
