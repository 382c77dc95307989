//! [`Shown`]: a stored value as the program has written it, cut to a size.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use serde::Serialize;

use crate::format::record::{BYTES_VERSION, State};
use crate::operator::parts::ExportedRow;
use crate::types::error::Error;

/// The size at which rows, messages and the results of steps are cut off.
const MAX_ROW_BYTES: usize = 4 << 10;

#[derive(Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Shown {
    /// JSON is text too, so that a browser does not round its numbers.
    pub text: Option<String>,
    /// In place of `text`, if the value is not UTF-8.
    pub base64: Option<String>,
    pub version: u32,
    /// The size of the whole value.
    pub bytes: usize,
    pub is_truncated: bool,
    /// Why it cannot be read.
    pub error: Option<String>,
}

/// Splits off a first line that begins with `mark`. Returns the rest of that line, and what follows it.
fn split_line<'a>(data: &'a [u8], mark: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let rest = data.strip_prefix(mark)?;
    let end = rest.iter().position(|byte| *byte == b'\n')?;
    Some((&rest[..end], &rest[end + 1..]))
}

/// The SDKs put a line such as `funk:v2` before a value of a later version than 1.
fn split_version(data: &[u8]) -> Option<(u32, &[u8])> {
    let (number, rest) = split_line(data, b"funk:v")?;
    Some((str::from_utf8(number).ok()?.parse().ok()?, rest))
}

impl Shown {
    pub(super) fn new(version: u32, data: &[u8], max_bytes: usize) -> Self {
        let (version, data) = match version {
            BYTES_VERSION => split_version(data).unwrap_or((1, data)),
            _ => (version, data),
        };
        let text = str::from_utf8(data).ok();
        let encoded = || BASE64_STANDARD.encode(&data[..data.len().min(max_bytes)]);
        Self {
            text: text.map(|text| text[..text.floor_char_boundary(max_bytes)].to_owned()),
            base64: text.is_none().then(encoded),
            version,
            bytes: data.len(),
            is_truncated: data.len() > max_bytes,
            error: None,
        }
    }

    /// A value whose version is unknown, unless it has a line that says so.
    pub fn of_bytes(data: &[u8], max_bytes: usize) -> Self {
        Self::new(BYTES_VERSION, data, max_bytes)
    }

    /// A term of an index, or the key of a row. Neither has a line with a version.
    pub fn of_term(term: &[u8]) -> Self {
        Self::new(1, term, MAX_ROW_BYTES)
    }

    pub(super) fn unreadable(reason: impl ToString) -> Self {
        Self {
            error: Some(reason.to_string()),
            ..Self::default()
        }
    }

    pub(in crate::operator) fn of_state(state: &State) -> Self {
        Self::new(state.version, &state.data, MAX_ROW_BYTES)
    }

    pub(super) fn of_row(row: &Bytes) -> Self {
        State::of_row(row).map_or_else(Self::unreadable, |state| Self::of_state(&state))
    }

    /// Leaves out the trace context that is stored before a message.
    pub(super) fn of_message(body: Result<State, Error>) -> Self {
        body.map_or_else(Self::unreadable, |body| {
            Self::of_state(&body.split_trace("").1)
        })
    }

    pub(super) fn of_exported_message(row: &ExportedRow) -> Self {
        Self::of_message(row.key_and_value().map(|(_, body)| body))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_loses_its_internal_lines_and_is_cut_between_characters() {
        let shown = Shown::new(BYTES_VERSION, "funk:v2\n€€".as_bytes(), 4);
        assert_eq!(shown.text.as_deref(), Some("€"));
        assert_eq!((shown.version, shown.bytes), (2, 6));
        assert!(shown.is_truncated);

        let message = Shown::of_message(Ok(State {
            version: BYTES_VERSION,
            data: Bytes::from_static(b"funk:trace 00\n\xff\0"),
        }));
        assert_eq!(message.base64.as_deref(), Some("/wA="));
    }
}
