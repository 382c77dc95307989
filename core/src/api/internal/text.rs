//! Decodes the text files of users: settings, routes, lists of keys, imports and certificates.
//!
//! A file is UTF-8, unless its byte order mark says that it is UTF-16. The mark is dropped, and line endings stay as they are.

use encoding_rs::{DecoderResult, UTF_8};

/// A file is not valid in its encoding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("it is not text in UTF-8, or in UTF-16 with a byte order mark; save it as UTF-8")]
pub struct NotText;

/// Decodes a file that arrives in pieces.
pub struct Decoder(encoding_rs::Decoder);

impl Decoder {
    /// A decoder for the start of a file.
    pub fn new() -> Self {
        Self(UTF_8.new_decoder())
    }

    /// Appends the text of the file's next bytes. Do not call it again after the last piece, or after an error.
    ///
    /// # Errors
    ///
    /// At the first invalid byte. The text before that byte has been appended.
    pub fn push(&mut self, bytes: &[u8], is_last: bool, text: &mut String) -> Result<(), NotText> {
        let room = self
            .0
            .max_utf8_buffer_length_without_replacement(bytes.len());
        text.reserve(room.expect("the bytes are in memory"));
        match self
            .0
            .decode_to_string_without_replacement(bytes, text, is_last)
            .0
        {
            DecoderResult::InputEmpty => Ok(()),
            DecoderResult::Malformed(..) => Err(NotText),
            DecoderResult::OutputFull => unreachable!("the room was reserved"),
        }
    }
}

impl Default for Decoder {
    fn default() -> Self {
        Self::new()
    }
}

impl std::fmt::Debug for Decoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Decoder({})", self.0.encoding().name())
    }
}

/// Decodes a whole file.
///
/// # Errors
///
/// If it has an invalid byte.
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let mut text = String::new();
    Decoder::new().push(bytes, true, &mut text)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "name = 'caf\u{e9} \u{1f600}'\r\n";

    fn saved_by_editors() -> [Vec<u8>; 4] {
        let marked = format!("\u{feff}{TEXT}");
        let wide = |unit: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(unit).collect();
        [
            TEXT.into(),
            marked.clone().into(),
            wide(u16::to_le_bytes),
            wide(u16::to_be_bytes),
        ]
    }

    #[test]
    fn a_file_gives_the_same_text_in_each_encoding_and_in_any_pieces() {
        for bytes in saved_by_editors() {
            assert_eq!(decode(&bytes).as_deref(), Ok(TEXT));
            let (mut decoder, mut text) = (Decoder::new(), String::new());
            for byte in bytes {
                decoder.push(&[byte], false, &mut text).unwrap();
            }
            decoder.push(&[], true, &mut text).unwrap();
            assert_eq!(text, TEXT);
        }
    }

    #[test]
    fn no_invalid_byte_is_replaced() {
        for bytes in [
            &b"caf\xe9 au lait"[..],
            b"caf\xc3",
            b"\xff\xfea\0b",
            b"\xff\xfe\0\xd8a\0",
        ] {
            assert_eq!(decode(bytes), Err(NotText), "{bytes:?}");
        }
    }
}
