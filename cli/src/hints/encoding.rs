//! `funk --encoded`: arguments in percent-encoding, for text that quotes cannot carry safely into every shell.

use std::ffi::OsString;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, utf8_percent_encode};

use super::is_plain;
use crate::failure::Failure;

/// It counts only as the first argument, so a key can never pass for it.
pub(crate) const FLAG: &str = "--encoded";
/// The delimiters of a URL stay, so that its password is still found and hidden.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'/')
    .remove(b':')
    .remove(b',')
    .remove(b'@')
    .remove(b'=')
    .remove(b'?');

/// A message is escaped and loses its passwords before it is printed, which could break quotes. So these hold nothing that a shell would run.
pub(super) fn is_needed(word: &str) -> bool {
    !word
        .chars()
        .all(|c| is_plain(c) || c.is_alphanumeric() || c == ' ')
}

pub(super) fn encode(word: &str) -> String {
    utf8_percent_encode(word, ENCODED).to_string()
}

/// The program's arguments, decoded if the first is [`FLAG`].
pub(crate) fn decode(mut words: Vec<OsString>) -> Result<Vec<OsString>, Failure> {
    if words.get(1).is_some_and(|word| word == FLAG) {
        words.remove(1);
        for (number, word) in words.iter_mut().enumerate().skip(1) {
            let invalid = |_| {
                Failure::bad_arguments(format!("the argument {number} after {FLAG} is not UTF-8"))
            };
            let decoded = percent_decode(word.as_encoded_bytes()).decode_utf8();
            *word = decoded.map_err(invalid)?.into_owned().into();
        }
    }
    Ok(words)
}
