//! What only peers of protocol version 8 need. It can go with that version.

use crate::types::error::{Code, Error};

/// Follows a `Get` or a `Page`. Without it, an owner of version 8 does not append the encoded head of each entity.
pub(crate) const WITH_SECTIONS: u8 = 2;

/// Such peers have no codes. They send these texts, and look for them in ours.
fn text_of(code: Code) -> &'static str {
    match code {
        Code::UnknownCall => "the owner cannot read the call; do all nodes run the same release?",
        Code::SnapshotLost => {
            "the backup's snapshot is gone, because shard 0 has moved, or two other backups have begun; run it again"
        }
        Code::NoFeed => "a custom store has no feed; use the log or PostgreSQL",
        Code::NotEmpty => {
            "the cluster has state, which the restore would replace; back it up, and confirm with --replace"
        }
    }
}

/// The code of an error that has come without one.
pub(super) fn code_of(error: &Error) -> Option<Code> {
    let text = error.to_string();
    Code::ALL.into_iter().find(|code| text == text_of(*code))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::decode_response;

    #[test]
    fn errors_without_codes_are_understood_in_both_directions() {
        for code in Code::ALL {
            let text = text_of(code);
            assert_eq!(Error::coded(code).to_string(), text);
            // `Err`, `ErrorKind::Invalid`, and the length of the text.
            let response = [&[1, 10, text.len() as u8], text.as_bytes()].concat();
            assert!(decode_response(response.into()).unwrap_err().has_code(code));
        }
    }
}
