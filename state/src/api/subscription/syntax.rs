//! The syntax of server-sent events.

use std::iter::from_fn;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;

use crate::types::position::Position;

/// How much of an entry is encoded at once. It is a multiple of 3, so that Base64 pads only the last piece.
const PIECE_BYTES: usize = 12 << 10;

/// These fields, and the id with which the client is to reconnect.
pub(super) fn block(fields: &str, id: Option<Position>) -> Bytes {
    match id {
        Some(id) => format!("{fields}\nid: {id}\n\n").into(),
        None => format!("{fields}\n\n").into(),
    }
}

/// The event of an entry, in pieces. All readers share the entry, so one that stalls holds no copy of it.
///
/// Each line gets a field of its own, so that an entry cannot forge others. The format has only line feeds, and only UTF-8.
pub(super) fn event(position: Position, mut value: Bytes) -> impl Iterator<Item = Bytes> {
    let is_text = str::from_utf8(&value).is_ok();
    let name = if is_text { "" } else { "event: base64\n" };
    let mut next = Some(format!("id: {position}\n{name}data: "));
    from_fn(move || {
        let mut piece = next.take()?;
        if is_text {
            let mut length = value.len().min(PIECE_BYTES);
            // Neither a character nor a CRLF is split.
            while matches!(value.get(length), Some(0x80..=0xbf))
                || (length > 0 && value[length - 1..].starts_with(b"\r\n"))
            {
                length += 1;
            }
            let text = String::from_utf8_lossy(&value.split_to(length)).replace("\r\n", "\n");
            piece += &text.replace(['\r', '\n'], "\ndata: ");
        } else {
            let bytes = value.split_to(value.len().min(PIECE_BYTES));
            BASE64_STANDARD.encode_string(bytes, &mut piece);
        }
        match value.is_empty() {
            true => piece += "\n\n",
            false => next = Some(String::new()),
        }
        Some(piece.into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What follows the id, from pieces that are all small.
    fn fields(value: impl Into<Bytes>) -> String {
        let pieces = Vec::from_iter(event(Position::UNBORN, value.into()));
        assert!(pieces.iter().all(|piece| piece.len() < 2 * PIECE_BYTES));
        let text = String::from_utf8(pieces.concat()).unwrap();
        text.split_once('\n').unwrap().1.to_owned()
    }

    #[test]
    fn an_event_does_not_depend_on_where_it_is_split() {
        assert_eq!(fields(""), "data: \n\n");
        for length in PIECE_BYTES - 8..=PIECE_BYTES {
            let (start, end) = ("x".repeat(length), "y".repeat(2 * PIECE_BYTES));
            let expected = format!("data: {start}\ndata: €\ndata: \ndata: {end}\n\n");
            assert!(fields(format!("{start}\r\n€\r\r\n{end}")) == expected);
            let bytes = vec![0xff; 2 * PIECE_BYTES + length];
            let expected = format!(
                "event: base64\ndata: {}\n\n",
                BASE64_STANDARD.encode(&bytes)
            );
            assert!(fields(bytes) == expected);
        }
    }
}
