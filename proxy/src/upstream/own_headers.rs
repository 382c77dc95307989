//! The request headers that tell the program the key, shard and epoch of a request.

use std::borrow::Cow;

use bytes::Bytes;
use funk::{Epoch, ShardId};
use funk_http::{EPOCH, SHARD, Shard};
use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

const KEY: HeaderName = HeaderName::from_static("funk-key");
/// All but the unreserved characters of RFC 3986, so that every percent-decoder returns the key.
pub(crate) const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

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
        let key = match key {
            Cow::Borrowed(text) if text.len() == self.key.len() => {
                HeaderValue::from_maybe_shared(self.key.clone())
            }
            encoded => encoded.parse(),
        };
        headers.insert(KEY, key.expect("it is percent-encoded"));
        headers.insert(SHARD, self.shard.0.into());
        headers.insert(EPOCH, self.epoch.0.into());
    }
}
