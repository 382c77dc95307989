//! [`Shard`], which a handler gets with its request.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use funk::ShardGuard;

/// Proof that this node owns the request's shard, with the fencing token for the stores behind the handler.
///
/// [`ShardLayer`](crate::ShardLayer) puts it among the request's extensions. With axum it is an argument of the handler. It
/// has the methods of [`ShardGuard`]: [`epoch`](ShardGuard::epoch) is the token, and [`draining`](ShardGuard::draining) tells
/// a handler of a long stream or WebSocket that the shard is to move.
///
/// While a clone exists, a hand-over of the shard waits for it. Keep one in tasks that you spawn for a request.
#[derive(Clone, Debug)]
pub struct Shard(Arc<(ShardGuard, Bytes)>);

impl Shard {
    pub(crate) fn new(guard: ShardGuard, key: Bytes) -> Self {
        Self(Arc::new((guard, key)))
    }

    /// The shard under a new guard, if the lease returns under the same epoch (rule S6a).
    pub(crate) async fn successor(&self) -> Option<Self> {
        Some(Self::new(self.0.0.successor().await?, self.key().clone()))
    }

    /// The key by which the request was routed.
    pub fn key(&self) -> &Bytes {
        &self.0.1
    }
}

impl Deref for Shard {
    type Target = ShardGuard;

    fn deref(&self) -> &ShardGuard {
        &self.0.0
    }
}

#[cfg(feature = "axum")]
mod axum {
    use axum_core::extract::{FromRequestParts, OptionalFromRequestParts};
    use http::StatusCode;
    use http::request::Parts;

    use super::Shard;

    /// What the client of a handler sees that wants a shard where there is none.
    const NO_SHARD: &str =
        "this request has no key, or its handler is not behind a funk_http::ShardLayer";

    impl<S: Send + Sync> FromRequestParts<S> for Shard {
        type Rejection = (StatusCode, &'static str);

        async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Self::Rejection> {
            let shard = parts.extensions.get().cloned();
            shard.ok_or((StatusCode::BAD_REQUEST, NO_SHARD))
        }
    }

    impl<S: Send + Sync> OptionalFromRequestParts<S> for Shard {
        type Rejection = std::convert::Infallible;

        async fn from_request_parts(
            parts: &mut Parts,
            _: &S,
        ) -> Result<Option<Self>, Self::Rejection> {
            Ok(parts.extensions.get().cloned())
        }
    }
}
