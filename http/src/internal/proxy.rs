//! What `funk proxy` needs of the layer, so that its program is treated as the layer treats an owner.
//!
//! Hidden: it may change in any release.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::ShardGuard;
use http::Response;
use http::request::Parts;

use crate::message::body::{Body, at_once, either};
use crate::origin::forward::is_idempotent;
use crate::owner::shard::Shard;

pub use crate::message::grpc::Flavor;
pub use crate::message::outcome::{Failure, error_response, is_grpc};
pub use crate::message::web_status::WebStatus;
pub use crate::overload::{LimitedRequest, Limiter, LockWait, Probe, Ticket};
pub use crate::owner::application::{Application, Lent};
pub use crate::owner::shard::Holding;
pub use crate::wire::head::{FORWARDED_FOR, FORWARDED_HOST, FORWARDED_PROTO, remove_hops};

/// What is decided in front of the layer, for `Sharded::serve`.
#[non_exhaustive]
pub struct Chosen {
    pub(crate) key: Option<Bytes>,
    pub(crate) deadline: Duration,
    pub(crate) interim: Option<Interim>,
}

impl Chosen {
    /// Without a key the request is handled on this node.
    pub fn new(key: Option<Bytes>, deadline: Duration, interim: Option<Interim>) -> Self {
        Self {
            key,
            deadline,
            interim,
        }
    }
}

/// Takes the interim (1xx) responses of a request whose client accepts them. The application gets one on whichever node it runs.
#[derive(Clone)]
pub struct Interim(pub Arc<dyn Fn(Response<()>) + Send + Sync>);

/// Response extension of the application: it did not execute the request, and this node is giving up the shard. The layer sends
/// the request to the next owner if it still has the body, and otherwise returns this response. Needs
/// `ShardLayer::try_next_owner`.
#[derive(Clone, Copy, Debug)]
pub struct TryNextOwner;

/// Request extension: the request is for an entity of a kind. It is encoded so that an owner without kinds rejects it.
#[derive(Clone, Copy, Debug)]
pub struct HasKind;

/// The extension for a request that does not come through the layer, such as a timer.
pub fn shard(guard: ShardGuard, key: Bytes) -> Shard {
    Shard::new(guard, key, Holding::Always)
}

/// The guard of a request, without counting as a [use](Holding::UnlessGuardIsUsed).
pub fn guard(shard: &Shard) -> &ShardGuard {
    shard.guard()
}

/// The body, and the same once more if its request may be executed twice and it is small and here already.
pub fn with_duplicate(head: &Parts, body: Body) -> (Body, Option<Body>) {
    if !is_idempotent(&head.method, &head.headers) {
        return (body, None);
    }
    let body = at_once(body);
    let copy = body.as_ref().ok().map(|whole| whole.clone().into());
    (either(body), copy)
}
