//! Keeps clients away from the hooks, by which they could take a program's shards, invent tokens, or read and replace its state.
//!
//! The proxy does not know how the program parses a path, so it rejects every spelling that common servers treat as the same.

use http::HeaderMap;
use http::header::UPGRADE;

/// Where calls are posted, and the timers, messages and jobs that no flag has a path for. It is always reserved.
pub(crate) const HANDLERS: &str = "/.funk";

/// Protocols that carry further HTTP requests.
const CARRY_HTTP: [&str; 4] = ["h2c", "h2", "http", "tls"];

/// The paths of the program that only the proxy may ask for.
#[derive(Clone)]
pub(crate) struct Reserved(Vec<String>);

impl Reserved {
    /// Queries do not count: programs read them in too many ways.
    pub(crate) fn new(paths: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let plain = |path: &str| plain(path.split(['?', '#']).next().unwrap_or(path));
        let paths = paths.into_iter().map(|path| plain(path.as_ref()));
        Self(paths.chain([HANDLERS.to_owned()]).collect())
    }

    /// Whether the program might take this path for a reserved one.
    pub(crate) fn contains(&self, path: &str) -> bool {
        // Most proxies have no hooks, and most paths cannot be a spelling of `HANDLERS`.
        if self.0.len() == 1 && !path.contains(['.', '%']) {
            return false;
        }
        let path = plain(path);
        // A server that parses the decoded path again ends it there.
        let before_query = path.split_once(['?', '#']).map(|(before, _)| before);
        self.matches(&path) || before_query.is_some_and(|path| self.matches(path))
    }

    fn matches(&self, path: &str) -> bool {
        // Servers differ in what they drop for `..`, after `;`, and as the host in `//host/path`. A NUL ends a string in C, and the
        // `^` and `$` of a pattern may match at a line break. So anything may be dropped.
        let may_shrink = path.starts_with("//")
            || path.contains(is_terminator)
            || segments(path).any(|segment| segment == "..");
        self.0.iter().any(|reserved| {
            let (mut asked, mut reserved) = (segments(path), segments(reserved));
            match may_shrink {
                true => reserved.all(|wanted| asked.any(|segment| segment == wanted)),
                false => reserved.eq(asked),
            }
        })
    }
}

/// In lower case, with slashes for backslashes, and with percent-encoding undone however often it was applied.
fn plain(path: &str) -> String {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let mut bytes = Vec::with_capacity(path.len());
    for byte in path.bytes() {
        bytes.push(byte);
        while let [.., b'%', high, low] = bytes[..]
            && let (Some(high), Some(low)) = (digit(high), digit(low))
        {
            bytes.truncate(bytes.len() - 3);
            bytes.push((high * 16 + low) as u8);
        }
    }
    let path = String::from_utf8_lossy(&bytes);
    path.to_lowercase().replace('\\', "/")
}

fn is_terminator(character: char) -> bool {
    character == ';' || character.is_control()
}

/// Without surrounding white space, which some routers trim. That of Latin-1 is no valid UTF-8.
fn segments(path: &str) -> impl Iterator<Item = &str> {
    let is_padding =
        |character: char| character.is_whitespace() || character == char::REPLACEMENT_CHARACTER;
    let segments = path.split(|character| character == '/' || is_terminator(character));
    let segments = segments.map(move |segment| segment.trim_matches(is_padding));
    segments.filter(|segment| !matches!(*segment, "" | "."))
}

/// Removes an offer to upgrade to another HTTP version, after which the proxy would forward requests without seeing their paths
/// or keys. The client gets an HTTP/1 response, as from any server that ignores the offer.
pub(crate) fn decline_upgrade_to_http(headers: &mut HeaderMap) {
    let offers = headers.get_all(UPGRADE).iter();
    let mut names = offers.flat_map(|offer| offer.as_bytes().split(|byte| b", \t/".contains(byte)));
    let carries_http = |name: &[u8]| {
        let mut known = CARRY_HTTP.iter();
        known.any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
    };
    if names.any(carries_http) {
        headers.remove(UPGRADE);
    }
}
