//! How a gateway, which has no program, sends a request without a key to a member.
//!
//! The request travels under a placeholder key, which the owner drops. So it reaches only a node whose program is healthy.

use std::sync::atomic::{AtomicU16, Ordering::Relaxed};

use bytes::Bytes;
use funk_http::Shard;
use funk_http::internal::proxy::HasKind;
use http::HeaderValue;
use http::request::Parts;

use crate::headers::KIND;

/// No kind has this name, so the request cannot get an entity (rule E21).
const NO_KIND: &str = "?";
const PREFIX: &str = "funk.keyless.";

/// Spreads the requests over the shards.
#[derive(Default)]
pub(crate) struct Placeholders(AtomicU16);

impl Placeholders {
    /// Marks a request, and returns its key.
    pub(super) fn mark(&self, head: &mut Parts) -> Bytes {
        head.headers.insert(KIND, HeaderValue::from_static(NO_KIND));
        head.extensions.insert(HasKind);
        format!("{PREFIX}{}", self.0.fetch_add(1, Relaxed)).into()
    }
}

/// The key is checked too, so that the header alone marks no request.
pub(crate) fn is_marked(head: &Parts, shard: &Shard) -> bool {
    shard.key().starts_with(PREFIX.as_bytes())
        && head.headers.get(KIND).is_some_and(|kind| kind == NO_KIND)
}
