//! [`Shard`], which a handler gets with its request.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::ShardGuard;

/// Proof that this node owns the request's shard, with the fencing token for the stores behind the handler.
///
/// [`ShardLayer`](crate::ShardLayer) puts it among the request's extensions. With axum it is an argument of the handler. It
/// has the methods of [`ShardGuard`]: [`epoch`](ShardGuard::epoch) is the token, and [`draining`](ShardGuard::draining) tells
/// a handler of a long stream or WebSocket that the shard is to move.
///
/// While a clone exists, a hand-over of the shard waits for it. Keep one in tasks that you spawn for a request.
///
/// A handler that takes it is cancelled when the node's lease expires, even if it is a handler of entities, which would otherwise be
/// held until the lease returns.
#[derive(Clone, Debug)]
pub struct Shard(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    guard: ShardGuard,
    key: Bytes,
    holding: Holding,
}

/// Whether a request that has no response yet is held while the lease is out, instead of being cancelled (rule S6b).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Holding {
    /// It is cancelled.
    Never,
    /// Unless its handler has used its [`Shard`].
    UnlessGuardIsUsed,
    /// Only for an application that knows resumable guards.
    Always,
}

impl Holding {
    /// The guard for a request that may take this long.
    pub(crate) fn guard(self, guard: ShardGuard, timeout: Duration) -> ShardGuard {
        match self {
            Self::Never => guard,
            Self::UnlessGuardIsUsed | Self::Always => guard.resumable(timeout),
        }
    }
}

impl Shard {
    pub(crate) fn new(guard: ShardGuard, key: Bytes, holding: Holding) -> Self {
        Self(Arc::new(Inner {
            guard,
            key,
            holding,
        }))
    }

    /// The guard for the library's own use, which leaves it resumable.
    pub(crate) fn guard(&self) -> &ShardGuard {
        &self.0.guard
    }

    /// The shard under a guard whose expiry is final.
    pub(crate) fn fixed(&self) -> Self {
        Self::new(self.guard().fixed(), self.key().clone(), Holding::Never)
    }

    /// The application's own code gets the guard, so rule S6 applies to it.
    fn lend(&self) {
        if self.0.holding == Holding::UnlessGuardIsUsed {
            self.guard().make_final();
        }
    }

    /// The shard under a new guard, if the lease returns under the same epoch (rule S6a).
    pub(crate) async fn successor(&self) -> Option<Self> {
        let guard = self.guard().successor().await?;
        Some(Self::new(guard, self.key().clone(), Holding::Never))
    }

    /// The key by which the request was routed.
    pub fn key(&self) -> &Bytes {
        &self.0.key
    }
}

impl Deref for Shard {
    type Target = ShardGuard;

    fn deref(&self) -> &ShardGuard {
        self.lend();
        self.guard()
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
            let shard = parts.extensions.get().cloned().inspect(Self::lend);
            shard.ok_or((StatusCode::BAD_REQUEST, NO_SHARD))
        }
    }

    impl<S: Send + Sync> OptionalFromRequestParts<S> for Shard {
        type Rejection = std::convert::Infallible;

        async fn from_request_parts(
            parts: &mut Parts,
            _: &S,
        ) -> Result<Option<Self>, Self::Rejection> {
            Ok(parts.extensions.get().cloned().inspect(Self::lend))
        }
    }
}
