//! What a [`Service`](crate::Service) is given when shards move to or from its node: see [planned moves](crate::Service#planned-moves).

use bytes::Bytes;

use super::ids::{Epoch, NodeId, ShardId};

/// A shard together with the fencing token under which this node owns it, or owned it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OwnedShard {
    /// The shard.
    pub shard: ShardId,
    /// The fencing token.
    pub epoch: Epoch,
}

/// A shard that is about to move to this node: see [`Service::prepare`](crate::Service::prepare).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct IncomingShard {
    /// The shard.
    pub shard: ShardId,
    /// The node that still serves it.
    pub from: NodeId,
    /// The state that this owner has [exported](crate::Service::export), if any. It may be stale already.
    pub bulk: Option<Bytes>,
}

/// A shard that this node has gained: see [`Service::acquire_with`](crate::Service::acquire_with).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GainedShard {
    /// The shard and its fencing token.
    pub owned: OwnedShard,
    /// The state that came with it.
    pub state: Transferred,
}

impl From<OwnedShard> for GainedShard {
    fn from(owned: OwnedShard) -> Self {
        let state = Transferred::Missing;
        Self { owned, state }
    }
}

/// The final state of a shard's immediately preceding owner.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Transferred {
    /// It did not arrive. Whatever was prepared, a bulk included, may be stale.
    #[default]
    Missing,
    /// All of it. It replaces any bulk.
    Whole(Bytes),
    /// The changes since the [bulk](IncomingShard::bulk) of the last `prepare`, which has succeeded. Both together are all of it.
    Changes(Bytes),
}

/// A request for the state of a shard: see [`Service::export`](crate::Service::export).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ExportRequest {
    /// The shard and this node's fencing token.
    pub owned: OwnedShard,
    /// Whether the last request for the shard has ended. If not, this is the export of the bulk, and requests run concurrently.
    pub is_final: bool,
    /// In a final export: the [mark](Exported::with_mark) of the bulk that the receiver holds. This node has not released the shard
    /// since it exported that bulk.
    pub since: Option<Bytes>,
}

/// The exported state of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Exported {
    pub(crate) bytes: Bytes,
    pub(crate) is_changes: bool,
    pub(crate) mark: Option<Bytes>,
}

impl Exported {
    /// The whole state, of at most [`MAX_EXPORT_BYTES`](crate::limits::MAX_EXPORT_BYTES).
    pub fn whole(bytes: impl Into<Bytes>) -> Self {
        Self {
            bytes: bytes.into(),
            is_changes: false,
            mark: None,
        }
    }

    /// The changes since the bulk that [`ExportRequest::since`] names. Rejected if the request names none.
    pub fn changes(bytes: impl Into<Bytes>) -> Self {
        Self {
            is_changes: true,
            ..Self::whole(bytes)
        }
    }

    /// Marks a bulk with what the final export needs in order to find the changes since: a version number, for example.
    pub fn with_mark(mut self, mark: impl Into<Bytes>) -> Self {
        self.mark = Some(mark.into());
        self
    }
}
