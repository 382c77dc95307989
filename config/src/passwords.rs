//! Keeps the passwords in URLs out of messages.

const HIDDEN: &str = "***";

/// Replaces the password of each URL in `text`, whether it is in the credentials or in the query.
///
/// The URL may be malformed, and its password may contain any character. So this hides too much rather than too little.
pub fn hide_passwords(text: &str) -> String {
    let lines = text.split('\n').map(|line| {
        let words = line.split(' ').map(without_scheme);
        in_query(&in_credentials(&words.collect::<Vec<_>>().join(" ")))
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Handles a URL whose `://` is missing or mistyped.
fn without_scheme(word: &str) -> String {
    let credentials = word.rsplit_once('@').filter(|_| !word.contains("://"));
    let hidden = credentials.and_then(|(credentials, host)| {
        let (user, _) = credentials.split_once(':')?;
        Some(format!("{user}:{HIDDEN}@{host}"))
    });
    hidden.unwrap_or_else(|| word.to_owned())
}

fn in_credentials(line: &str) -> String {
    let hidden = line.split_once("://").and_then(|(scheme, rest)| {
        let (credentials, host) = rest.rsplit_once('@')?;
        let (user, _) = credentials.split_once(':')?;
        Some(format!("{scheme}://{user}:{HIDDEN}@{host}"))
    });
    hidden.unwrap_or_else(|| line.to_owned())
}

fn in_query(line: &str) -> String {
    let mut parts = line
        .match_indices('=')
        .map(|(at, _)| (&line[..at], &line[at + 1..]));
    let Some((before, value)) = parts.find(|(before, _)| may_name_password(before)) else {
        return line.to_owned();
    };
    // A message may continue after the closing quote of the URL.
    let end = value.find('&').or_else(|| value.rfind(['"', '\'']));
    let after = in_query(&value[end.unwrap_or(value.len())..]);
    format!("{before}={HIDDEN}{after}")
}

/// Whether a text ends with the name of such a parameter. Any name with an escape may be one.
fn may_name_password(text: &str) -> bool {
    let name = text.rsplit_once(['?', '&']).map(|(_, name)| name);
    text.ends_with("password")
        || name.is_some_and(|name| name.contains('%') && !name.contains([' ', '=']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_hidden_and_the_rest_is_kept() {
        for (text, shown) in [
            (
                "postgres://ann:secret@db/shop",
                "postgres://ann:***@db/shop",
            ),
            ("x 'pg://ann:s@e/c: r?t@db' y", "x 'pg://ann:***@db' y"),
            (
                "pg://db?password=secret&user=ann",
                "pg://db?password=***&user=ann",
            ),
            (
                "\"pg://db?password=se cret\" (file)",
                "\"pg://db?password=***\" (file)",
            ),
            (
                "pg://db?a=%41&pass%77ord=secret",
                "pg://db?a=%41&pass%77ord=***",
            ),
            ("x: 'ann:secret@db'", "x: 'ann:***@db'"),
            ("pg:/ann:secret@db", "pg:***@db"),
            ("http://db:80\nann@db", "http://db:80\nann@db"),
            ("postgres://ann@db:5432", "postgres://ann@db:5432"),
        ] {
            assert_eq!(hide_passwords(text), shown);
        }
    }
}
