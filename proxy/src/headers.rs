//! The headers that belong to funk, and those by which a client could mislead the program. No client may send either.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use funk_http::{EPOCH, EXECUTED, OWNER, SHARD};
use http::header::TRAILER;
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::routing::Routes;

/// The log explains why a header is discarded, for this many different names.
const MAX_EXPLAINED_NAMES: usize = 32;

/// Request header: `client`, or what the proxy itself posts: `timer`, `message`, `job`, `call` or `hook`.
pub(crate) const CALLER: HeaderName = HeaderName::from_static("funk-caller");

/// Request header: names the cause of calls. The program gets it with a request without a key, and the target's proxy with a call.
pub(crate) const CAUSE: HeaderName = HeaderName::from_static("funk-cause");

/// Request header: the kind of the entity, unless that is `proxy`.
pub(crate) const KIND: HeaderName = HeaderName::from_static("funk-kind");

/// What follows `funk-` in the names that pass neither from a client to the program, nor back.
///
/// A program that copies headers into its response would otherwise give a client's orders to the proxy.
const RESERVED: &[&str] = &[
    "attempt",
    "call",
    "caller",
    "cause",
    "changes",
    "cursor",
    "derive",
    "epoch",
    "executed",
    "failure",
    "follow",
    "follow-begun",
    "follow-kind",
    "follow-last",
    "follow-max-age",
    "follow-not-before",
    "follow-stamp",
    "handled",
    "held",
    "id",
    "job",
    "job-version",
    "key",
    "key-hash",
    "kind",
    "mark",
    "owner",
    "part",
    "planned",
    "rejected",
    "repeated",
    "replay",
    "run",
    "shard",
    "state",
    "step",
    "steps",
    "timer",
    "token",
    "trace-link",
    "tries",
    "turn",
    "value",
];

/// The reserved headers that the layer adds to the head of a response.
const SIGNATURE: [HeaderName; 3] = [OWNER, SHARD, EPOCH];

/// With these the program would authorise one path, and get the state of the key in another.
const PATH_OVERRIDES: [&str; 5] = [
    // Gunicorn trusts these from 127.0.0.1, and cuts the first off the path.
    "script-name",
    "path-info",
    // Common WSGI middleware does the same with this one.
    "x-script-name",
    // PHP frameworks that support IIS take these for the whole path.
    "x-original-url",
    "x-rewrite-url",
];

/// CGI, WSGI and PHP do not tell `funk_key` or `funk.key` from `funk-key`.
fn is_spelling_of(name: &[u8], wanted: &str) -> bool {
    let plain = |byte: &u8| match byte.is_ascii_alphanumeric() {
        true => byte.to_ascii_lowercase(),
        false => b'-',
    };
    name.len() == wanted.len() && name.iter().map(plain).eq(wanted.bytes())
}

fn is_reserved(name: &[u8]) -> bool {
    const PREFIX: &str = "funk-";
    name.split_at_checked(PREFIX.len())
        .is_some_and(|(prefix, rest)| {
            is_spelling_of(prefix, PREFIX) && RESERVED.iter().any(|own| is_spelling_of(rest, own))
        })
}

/// Whether the header says for whom, or how, an earlier proxy has received the request.
pub(crate) fn is_forwarding(name: &[u8]) -> bool {
    const PREFIX: &str = "x-forwarded-";
    let prefix = name.get(..PREFIX.len());
    is_spelling_of(name, "forwarded") || prefix.is_some_and(|prefix| is_spelling_of(prefix, PREFIX))
}

/// Whether the log has yet to explain why this header is discarded.
pub(crate) fn needs_explanation(name: &HeaderName) -> bool {
    static EXPLAINED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut explained = EXPLAINED.lock().unwrap_or_else(PoisonError::into_inner);
    explained.len() < MAX_EXPLAINED_NAMES && explained.insert(name.to_string())
}

pub(crate) fn remove_if(fields: &mut HeaderMap, is_removed: impl Fn(&HeaderName) -> bool) {
    let names: Vec<_> = fields
        .keys()
        .filter(|name| is_removed(name))
        .cloned()
        .collect();
    for name in names {
        fields.remove(name);
    }
}

/// Decides which fields of a client reach the program.
pub(crate) struct RequestFilter {
    /// `--allow-headers`.
    pub(crate) allowed: Vec<HeaderName>,
    pub(crate) routes: Arc<Routes>,
}

impl RequestFilter {
    /// Whether the program might take the header for another one, as it would `X_User` for the `X-User` of a gateway.
    fn is_ambiguous(&self, name: &[u8]) -> bool {
        let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'-';
        let is_named = |own: &str| own.as_bytes().eq_ignore_ascii_case(name);
        !name.iter().all(is_plain)
            && !self.allowed.iter().any(|own| is_named(own.as_str()))
            && !self.routes.key_headers().any(is_named)
    }

    fn drops_trailer(&self, name: &[u8]) -> bool {
        is_forbidden(name) || self.is_ambiguous(name) || is_forwarding(name)
    }

    /// Filters the headers of a request. Only the proxy that receives it can judge its [forwarding headers](is_forwarding).
    pub(crate) fn apply(&self, headers: &mut HeaderMap) {
        remove_if(headers, |name| {
            if is_forbidden(name.as_ref()) {
                return true;
            }
            let is_ambiguous = self.is_ambiguous(name.as_ref());
            if is_ambiguous && needs_explanation(name) {
                tracing::warn!(
                    "discarding the request header {name}, because many servers take its punctuation for `-`; if your program \
                     needs it, add `--allow-headers {name}` to all proxies"
                );
            }
            is_ambiguous
        });
        // Some HTTP/1 servers merge trailers into the headers. Only announced trailers are sent to them.
        let lines = headers.get_all(TRAILER).iter();
        let mut announced = lines.flat_map(|line| line.as_bytes().split(|&byte| byte == b','));
        if announced.any(|name| self.drops_trailer(name.trim_ascii())) {
            headers.remove(TRAILER);
        }
    }

    pub(crate) fn apply_to_trailers(&self, trailers: &mut HeaderMap) {
        remove_if(trailers, |name| self.drops_trailer(name.as_ref()));
    }
}

fn is_forbidden(name: &[u8]) -> bool {
    let mut overrides = PATH_OVERRIDES.iter();
    is_reserved(name) || overrides.any(|known| is_spelling_of(name, known))
}

/// Removes the program's versions of the headers that clients get from funk. [`hide_in_head`] could not tell them apart.
pub(crate) fn remove_signature(headers: &mut HeaderMap) {
    remove_if(headers, |name| SIGNATURE.contains(name));
    doubt_outcome(headers);
}

/// The program passes on the response to a call of its own, which says nothing about what it did before.
fn doubt_outcome(fields: &mut HeaderMap) {
    if fields.contains_key(EXECUTED) {
        fields.insert(EXECUTED, HeaderValue::from_static("maybe"));
    }
}

/// Prepares the head of a final response for the client, once the proxy has acted on it.
pub(crate) fn hide_in_head(headers: &mut HeaderMap) {
    remove_if(headers, |name| {
        !SIGNATURE.contains(name) && is_reserved(name.as_ref()) && name != EXECUTED
    });
}

/// Prepares the trailers of a response for the client. Those of an interrupted gRPC call have `funk-executed`.
pub(crate) fn hide_in_trailers(trailers: &mut HeaderMap) {
    remove_if(trailers, |name| {
        is_reserved(name.as_ref()) && name != EXECUTED
    });
    doubt_outcome(trailers);
}

/// Prepares an interim response for the client.
pub(crate) fn hide_in_interim(headers: &mut HeaderMap) {
    remove_if(headers, |name| is_reserved(name.as_ref()));
}
