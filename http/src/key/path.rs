//! A key in a segment of the path.
//!
//! Servers may decode `%2F` before they split the path (WSGI, ASGI), take `\` for `/` (the URL class of JavaScript), drop what
//! follows `;` in a segment (servlet containers), merge slashes, resolve dot segments, and read `//host/path`. A path is accepted
//! if none of this can change the key.

use bytes::Bytes;
use http::request::Parts;
use percent_encoding::percent_decode_str;

use super::text::check_uri_encoding;
use super::{Ambiguous, Key, non_empty};

pub(super) struct Segment(pub(super) usize);

impl Key for Segment {
    fn may_be_secret(&self) -> bool {
        false
    }

    fn of(&self, request: &Parts) -> Option<Bytes> {
        let path = request.uri.path().trim_start_matches('/');
        non_empty(percent_decode_str(path.split('/').nth(self.0)?).into())
    }

    fn try_of(&self, request: &Parts) -> Result<Option<Bytes>, Ambiguous> {
        let (path, index) = (request.uri.path(), self.0);
        if is_plain(path) {
            return Ok(self.of(request));
        }
        let path = path.strip_prefix('/').unwrap_or(path).trim_end_matches('/');
        // Too short for a key, however it is split.
        if path.is_empty() || path.split('/').flat_map(pieces).nth(index).is_none() {
            return Ok(None);
        }
        let mut segments = path.split('/');
        for (at, segment) in (0..=index).zip(&mut segments) {
            let checked = check_position(segment).and_then(|()| match at == index {
                true => check_key(segment),
                false => Ok(()),
            });
            checked.map_err(|fault| Ambiguous::new(format!("segment {at} of the path {fault}")))?;
        }
        if may_climb(segments) {
            let reason = format!("a `..` in the path may remove segment {index}; resolve it");
            return Err(Ambiguous::new(reason));
        }
        Ok(self.of(request))
    }
}

/// Whether a path has nothing that any server would decode, merge or resolve. Most have not, and need no further checks.
fn is_plain(path: &str) -> bool {
    let mut previous = 0;
    path.bytes().all(|byte| {
        let starts_segment = std::mem::replace(&mut previous, byte) == b'/';
        match byte {
            b'/' | b'.' => !starts_segment,
            byte => byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_',
        }
    }) && path.starts_with('/')
}

/// Checks that every server counts this as exactly one segment.
fn check_position(segment: &str) -> Result<(), &'static str> {
    if pieces(segment).nth(1).is_some() {
        return Err("contains %2F or a backslash, which some servers read as `/`");
    }
    match step(segment) {
        Step::Down => Ok(()),
        Step::Stay | Step::Up => Err("is empty, `.` or `..`, which some servers remove"),
    }
}

fn check_key(segment: &str) -> Result<(), &'static str> {
    if segment.contains(';') {
        return Err("contains `;`, where some servers end it; write it as %3B");
    }
    check_uri_encoding(segment)
}

/// Whether some server might resolve these segments to a place above the one where they start.
fn may_climb<'a>(segments: impl Iterator<Item = &'a str>) -> bool {
    // The least depth that any server can have reached.
    let mut depth = 0_usize;
    for segment in segments {
        let ups = pieces(segment).filter(|piece| step(piece) == Step::Up);
        let Some(left) = depth.checked_sub(ups.count()) else {
            return true;
        };
        depth = left + usize::from(pieces(segment).all(|piece| step(piece) == Step::Down));
    }
    false
}

/// Splits a segment at everything else that some server takes for a slash.
fn pieces(segment: &str) -> impl Iterator<Item = &str> {
    let mut rest = Some(segment);
    std::iter::from_fn(move || {
        let text = rest.take()?;
        for at in 0..text.len() {
            let length = match text.as_bytes()[at..] {
                [b'\\', ..] => 1,
                [b'%', b'2', b'f' | b'F', ..] => 3,
                _ => continue,
            };
            rest = Some(&text[at + length..]);
            return Some(&text[..at]);
        }
        Some(text)
    })
}

/// What a segment does to the depth of a path that is normalised.
#[derive(PartialEq, Eq)]
enum Step {
    Down,
    Stay,
    Up,
}

fn step(segment: &str) -> Step {
    let name = segment.split(';').next().unwrap_or(segment);
    let mut decoded = percent_decode_str(name);
    match [decoded.next(), decoded.next(), decoded.next()] {
        [None, ..] | [Some(b'.'), None, _] => Step::Stay,
        [Some(b'.'), Some(b'.'), None] => Step::Up,
        _ => Step::Down,
    }
}
