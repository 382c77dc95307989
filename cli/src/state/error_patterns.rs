//! What the errors of many jobs have in common: their text without keys and ids.

/// Stands for a key or an id.
const GAP: &str = "…";
/// What follows one of these words tells errors apart.
const BEFORE_CODES: [&str; 5] = ["code", "status", "errno", "error", "sqlstate"];

/// A group names the place of its jobs, so these beginnings add nothing.
fn without_place(mut error: &str) -> &str {
    loop {
        let after = |start: &str, end: &str| Some(error.strip_prefix(start)?.split_once(end)?.1);
        let rest = after("POST /", " failed with 500 Internal Server Error: ")
            .or_else(|| after("the last attempt of the step \"", "\" has failed: "));
        match rest {
            Some(rest) => error = rest,
            None => return error,
        }
    }
}

/// Replaces the key where it is not a part of a longer word.
fn without_key(error: &str, key: &str) -> String {
    let (mut text, mut copied) = (String::new(), 0);
    for (start, _) in error.match_indices(key).filter(|_| !key.is_empty()) {
        let (before, after) = (&error[..start], &error[start + key.len()..]);
        if !before.ends_with(char::is_alphanumeric) && !after.starts_with(char::is_alphanumeric) {
            text += &error[copied..start];
            text += GAP;
            copied = start + key.len();
        }
    }
    text + &error[copied..]
}

fn is_in_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || c == '-'
}

/// Short numbers are often statuses, and words such as `E1001` and `ORA-00001` are codes. In doubt a word stays, which only splits a group.
fn is_id(word: &str) -> bool {
    let digits = word.bytes().filter(u8::is_ascii_digit).count();
    let prefix = word.trim_end_matches(|c: char| c.is_ascii_digit());
    let is_code = (1..=5).contains(&(word.len() - prefix.len()))
        && prefix.starts_with(|c: char| c.is_ascii_uppercase())
        && !prefix.contains(|c: char| c.is_ascii_lowercase() || c.is_ascii_digit());
    !is_code && ((word.len() >= 8 && digits > 0) || (word.len() >= 5 && digits >= 3))
}

pub(super) fn pattern_of(error: &str, key: Option<&str>) -> String {
    let error = without_key(without_place(error), key.unwrap_or_default());
    let (mut pattern, mut follows_label) = (String::new(), false);
    for piece in error.split_inclusive(|c| !is_in_word(c)) {
        let word = piece.trim_end_matches(|c| !is_in_word(c));
        pattern += if is_id(word) && !follows_label {
            GAP
        } else {
            word
        };
        pattern += &piece[word.len()..];
        if !word.is_empty() {
            follows_label = BEFORE_CODES
                .iter()
                .any(|label| label.eq_ignore_ascii_case(word));
        }
    }
    pattern
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_ids_are_left_out_and_codes_stay() {
        for (error, key, pattern) in [
            (
                "no mailbox for <ann@a.example>.",
                "ann@a.example",
                "no mailbox for <…>.",
            ),
            ("t:7 is locked, at 7", "t:7", "… is locked, at 7"),
            ("an answer", "an", "… answer"),
            ("ch_3Nf9aQ and 123456 got 503", "", "… and … got 503"),
            (
                "E1001, ORA-00001, code: 23505",
                "k",
                "E1001, ORA-00001, code: 23505",
            ),
            (
                "POST /j failed with 500 Internal Server Error: the last attempt of the step \"s\" has failed: é k",
                "k",
                "é …",
            ),
        ] {
            assert_eq!(pattern_of(error, Some(key)), pattern);
        }
    }
}
