//! The request headers by which the proxy talks to the program, and which no client may set.

use std::borrow::Cow;

use funk_http::{Body, Shard};
use http::header::TRAILER;
use http::{HeaderName, HeaderValue, Request};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

/// The key by which the request was routed, percent-encoded.
const KEY: HeaderName = HeaderName::from_static("funk-key");
/// What follows `funk-` in the names of the headers that the proxy adds for the program.
const RESERVED: [&str; 5] = ["key", "shard", "epoch", "state", "timer"];
/// All but the unreserved characters of RFC 3986, so that every percent-decoder returns the key.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Removes a client's versions of the proxy's headers, and adds `funk-key`.
///
/// This runs beside the program, because the node that received the request may be of a release that does not know them all.
pub(in crate::proxy) fn pass_key(mut request: Request<Body>) -> Request<Body> {
    let names = request.headers().keys();
    let forged: Vec<HeaderName> = names.filter(|name| is_reserved(name)).cloned().collect();
    for name in forged {
        request.headers_mut().remove(name);
    }
    // Some HTTP/1 servers merge trailers into the headers. Only announced trailers are sent to them.
    let lines = request.headers().get_all(TRAILER).iter();
    let mut announced = lines.flat_map(|line| line.as_bytes().split(|&byte| byte == b','));
    if announced
        .any(|name| HeaderName::from_bytes(name.trim_ascii()).is_ok_and(|name| is_reserved(&name)))
    {
        request.headers_mut().remove(TRAILER);
    }
    if let Some(shard) = request.extensions().get::<Shard>()
        && let Ok(key) = HeaderValue::from_str(&encode_key(shard.key()))
    {
        request.headers_mut().insert(KEY, key);
    }
    request
}

/// The value of `funk-key`.
pub(in crate::proxy) fn encode_key(key: &[u8]) -> Cow<'_, str> {
    percent_encode(key, ESCAPED).into()
}

/// CGI, WSGI and PHP do not tell `funk_key` from `funk-key`.
fn is_reserved(name: &HeaderName) -> bool {
    let rest = name.as_str().strip_prefix("funk");
    let rest = rest
        .and_then(|rest| rest.strip_prefix(|separator: char| !separator.is_ascii_alphanumeric()));
    rest.is_some_and(|rest| RESERVED.contains(&rest))
}
