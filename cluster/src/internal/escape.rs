//! Keeps text from users and handlers from controlling a terminal, or from forging lines of the output or the log.

use std::borrow::Cow;
use std::fmt::{self, Write};

use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

/// Control characters other than the tab, line separators, and the characters that reorder text.
fn needs_escape(character: char) -> bool {
    (character.is_control() && character != '\t')
        || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes one line as JSON would, so a line of JSON keeps its meaning.
pub fn escape(line: &str) -> Cow<'_, str> {
    if !line.contains(needs_escape) {
        return line.into();
    }
    let mut escaped = String::new();
    for character in line.chars() {
        match character {
            '\n' => escaped += "\\n",
            '\r' => escaped += "\\r",
            _ if needs_escape(character) => _ = write!(escaped, "\\u{:04x}", u32::from(character)),
            _ => escaped.push(character),
        }
    }
    escaped.into()
}

/// Formats the message and the fields of a log event as one escaped line.
pub(super) struct EscapedFields;

impl<'a> FormatFields<'a> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'a>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape(&text))
    }
}
