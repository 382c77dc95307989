//! The request headers by which the proxy talks to the program, and which no client may set.

use std::borrow::Cow;

use bytes::Bytes;
use funk::{Epoch, ShardId};
use funk_http::{EPOCH, SHARD, Shard};
use http::header::TRAILER;
use http::{HeaderMap, HeaderName};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

const KEY: HeaderName = HeaderName::from_static("funk-key");
/// What follows `funk-` in the names of the headers that the proxy adds for the program.
const RESERVED: [&str; 7] = ["key", "shard", "epoch", "state", "timer", "job", "value"];
/// All but the unreserved characters of RFC 3986, so that every percent-decoder returns the key.
pub(crate) const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Removes a client's versions of the proxy's headers.
///
/// This runs beside the program, because the node that received the request may be of a release that does not know them all.
pub(crate) fn remove_forged(headers: &mut HeaderMap) {
    while let Some(forged) = headers.keys().find(|name| is_reserved(name)) {
        headers.remove(forged.clone());
    }
    // Some HTTP/1 servers merge trailers into the headers. Only announced trailers are sent to them.
    let lines = headers.get_all(TRAILER).iter();
    let mut announced = lines.flat_map(|line| line.as_bytes().split(|&byte| byte == b','));
    if announced
        .any(|name| HeaderName::from_bytes(name.trim_ascii()).is_ok_and(|name| is_reserved(&name)))
    {
        headers.remove(TRAILER);
    }
}

/// The headers that give the program the key, shard and epoch of a request. It holds no guard.
pub(crate) struct ShardHeaders {
    key: Bytes,
    shard: ShardId,
    epoch: Epoch,
}

impl ShardHeaders {
    pub(crate) fn of(shard: &Shard) -> Self {
        Self {
            key: shard.key().clone(),
            shard: shard.shard(),
            epoch: shard.epoch(),
        }
    }

    pub(crate) fn add_to(&self, headers: &mut HeaderMap) {
        let key: Cow<'_, str> = percent_encode(&self.key, ESCAPED).into();
        headers.insert(KEY, key.parse().expect("it is percent-encoded"));
        headers.insert(SHARD, self.shard.0.into());
        headers.insert(EPOCH, self.epoch.0.into());
    }
}

/// CGI, WSGI and PHP do not tell `funk_key` from `funk-key`.
fn is_reserved(name: &HeaderName) -> bool {
    let rest = name.as_str().strip_prefix("funk");
    let rest = rest
        .and_then(|rest| rest.strip_prefix(|separator: char| !separator.is_ascii_alphanumeric()));
    rest.is_some_and(|rest| RESERVED.contains(&rest))
}
