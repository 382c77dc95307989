//! Requests, responses and proposals, and their errors.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::context::Metadata;
use super::ids::{Epoch, LogIndex, NodeId, ShardId};
use super::limits::{MAX_METADATA_BYTES, MAX_REQUEST_BYTES};
use super::shard_map::StaleEpoch;

/// Deadline of a request that does not set one: 5 s.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(5);
/// How long a proposal is tried before it fails: 10 s.
pub const PROPOSE_DEADLINE: Duration = Duration::from_secs(10);
/// Name of the service that a request goes to if it does not name one.
pub const DEFAULT_SERVICE: &str = "default";

/// What a request is addressed to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Target {
    Key(Bytes),
    Shard(ShardId),
}

/// A request to the owner of a key or shard. Sent with [`Cluster::call`](crate::Cluster::call) or
/// [`Client::call`](crate::Client::call).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request {
    pub(crate) target: Target,
    pub(crate) service: String,
    pub(crate) body: Bytes,
    pub(crate) deadline: Duration,
    pub(crate) idempotent: bool,
    pub(crate) is_repeated_by_caller: bool,
    pub(crate) metadata: Metadata,
}

impl Request {
    fn new(target: Target, body: Bytes) -> Self {
        Self {
            target,
            service: DEFAULT_SERVICE.to_owned(),
            body,
            deadline: DEFAULT_DEADLINE,
            idempotent: false,
            is_repeated_by_caller: false,
            metadata: Metadata::default(),
        }
    }

    /// Creates a request to the owner of the shard that `key` belongs to.
    pub fn key(key: impl Into<Bytes>, body: impl Into<Bytes>) -> Self {
        Self::new(Target::Key(key.into()), body.into())
    }

    /// Creates a request to the owner of a shard.
    pub fn shard(shard: ShardId, body: impl Into<Bytes>) -> Self {
        Self::new(Target::Shard(shard), body.into())
    }

    /// Sets which service is called, by name; [`DEFAULT_SERVICE`] if not set.
    pub fn service(mut self, name: &str) -> Self {
        name.clone_into(&mut self.service);
        self
    }

    /// Sets how long to wait for the response; [`DEFAULT_DEADLINE`] if not set. The service sees what remains of it as
    /// [`ServiceRequest::time_left`](crate::ServiceRequest::time_left).
    #[doc(alias = "timeout")]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Declares that executing the request twice does no harm.
    ///
    /// After a change of owner it is then sent again, where it would otherwise fail with [`CallError::Ambiguous`]. It
    /// is never executed after the call has returned.
    pub fn idempotent(mut self) -> Self {
        self.idempotent = true;
        self
    }

    /// Declares that the caller repeats the request if it is ambiguous, so that it need not wait for an owner that seems dead (rule C7).
    #[doc(hidden)]
    pub fn repeated_by_caller(mut self) -> Self {
        self.is_repeated_by_caller = true;
        self
    }

    /// Attaches a name and a value, which the service finds in
    /// [`ServiceRequest::metadata`](crate::ServiceRequest::metadata): for example a tenant, or the trace that the call belongs to
    /// (`traceparent`). All names and values together have at most [`MAX_METADATA_BYTES`].
    #[doc(alias = "header")]
    pub fn metadata(mut self, name: &str, value: impl Into<Bytes>) -> Self {
        self.metadata.set(name, value.into());
        self
    }

    pub(crate) fn check_size(&self) -> Result<(), CallError> {
        let sizes = [
            (self.body.len(), MAX_REQUEST_BYTES),
            (self.metadata.len(), MAX_METADATA_BYTES),
        ];
        match sizes.into_iter().find(|(found, max)| found > max) {
            Some((found, max)) => Err(CallError::TooLarge { found, max }),
            None => Ok(()),
        }
    }
}

/// The response to a request.
#[doc(alias("Response", "Reply"))]
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Answer {
    /// What the service returned.
    pub body: Bytes,
    /// The node that owns the shard and responded.
    pub owner: NodeId,
    /// The fencing token under which it responded: never lower than that of an earlier response for the same shard.
    pub epoch: Epoch,
    /// The shard that the request was for.
    pub shard: ShardId,
}

/// Why a call failed. Each variant says whether the request may have been executed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CallError {
    /// The service returned an error of its own, with these bytes.
    #[error("the service returned an error of its own ({} bytes)", .0.len())]
    Service(Bytes),
    /// The request may or may not have been executed. It will not be executed any more, so a read through the same
    /// [`Cluster`](crate::Cluster) or [`Client`](crate::Client) shows whether it took effect.
    #[error("the request may or may not have been executed: {0}")]
    Ambiguous(String),
    /// The deadline passed before the request could be executed. Certainly not executed.
    #[error(
        "the deadline passed before the request could be executed; it was waiting for {waited_for}"
    )]
    Deadline {
        /// What the request was waiting for at the end, such as an owner for its shard.
        waited_for: String,
    },
    /// Too many calls are waiting already, here or on the owner. Certainly not executed: slow down and try again.
    #[error("overloaded, try again later: {0}")]
    Overloaded(String),
    /// The owner has no service of this name. Certainly not executed.
    #[error("{node} has no service {service:?}; every node that owns shards must register it")]
    NoSuchService {
        /// The owner of the shard.
        node: NodeId,
        /// The name that was called.
        service: String,
    },
    /// There is no such shard. Certainly not executed.
    #[error("there is no shard {shard}: the cluster has {shards} shards, numbered from 0")]
    NoSuchShard {
        /// The shard that was called.
        shard: ShardId,
        /// How many shards the cluster has.
        shards: u32,
    },
    /// The body is larger than [`MAX_REQUEST_BYTES`], or the metadata than [`MAX_METADATA_BYTES`]. Certainly not executed.
    #[error("the request's {} has {found} bytes; at most {max} are allowed", too_large(.max))]
    TooLarge {
        /// The size in bytes.
        found: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// A [`Client`](crate::Client) could not reach any node. Certainly not executed.
    #[error("no node could be reached: {0}")]
    Unreachable(String),
    /// The node that made the call was stopped. Certainly not executed.
    #[error("the node was stopped")]
    Stopped,
}

impl CallError {
    /// Whether the request was executed ([`Service`](Self::Service)) or may have been ([`Ambiguous`](Self::Ambiguous)).
    ///
    /// If this is `false`, the request was certainly not executed.
    pub fn may_be_executed(&self) -> bool {
        matches!(self, Self::Service(_) | Self::Ambiguous(_))
    }

    /// Whether the request was certainly not executed, and the same request may succeed later.
    ///
    /// | variants | `may_be_executed` | `is_retryable` |
    /// | --- | --- | --- |
    /// | `Deadline`, `Overloaded`, `Unreachable`, `Stopped` | `false` | `true` |
    /// | `NoSuchService`, `NoSuchShard`, `TooLarge` | `false` | `false` |
    /// | `Service`, `Ambiguous` | `true` | `false` |
    ///
    /// Back off between attempts, and limit their number. After [`Stopped`](Self::Stopped), retry through another node: the
    /// one that was stopped fails every call.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Deadline { .. } | Self::Overloaded(_) | Self::Unreachable(_) | Self::Stopped => {
                true
            }
            Self::Service(_)
            | Self::Ambiguous(_)
            | Self::NoSuchService { .. }
            | Self::NoSuchShard { .. }
            | Self::TooLarge { .. } => false,
        }
    }
}

fn too_large(max: &usize) -> &'static str {
    match *max {
        MAX_METADATA_BYTES => "metadata",
        _ => "body",
    }
}

/// Why a proposal failed. Each variant says whether the entry may be applied.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProposeError {
    /// The guard's node has lost the shard, which has a newer epoch. Certainly not applied.
    #[error(transparent)]
    Stale(#[from] StaleEpoch),
    /// The proposal may or may not be applied.
    #[error("the proposal may or may not be applied: {0}")]
    Ambiguous(String),
    /// No leader accepted the proposal in time. Certainly not applied.
    #[error("no leader accepted the proposal within {0:?}: is a majority of the voters up?")]
    NoLeader(Duration),
    /// The guard's lease expired before the proposal was sent. Certainly not applied.
    #[doc(alias = "Expired")]
    #[error(
        "the guard's lease expired before the proposal was sent; drop the guard and call again"
    )]
    Lapsed,
    /// Too many proposals are in flight, or the leader's log is full. Certainly not applied.
    ///
    /// The limits are [`MAX_PROPOSALS_IN_FLIGHT`](crate::limits::MAX_PROPOSALS_IN_FLIGHT) for one node, and
    /// [`MAX_LOG_BYTES`](crate::limits::MAX_LOG_BYTES) for the leader's log, which fills up while no snapshot can be
    /// taken. The leader logs the reason for that.
    #[error(
        "no more proposals are accepted for now: too many are in flight, or the leader's log is full (it then logs why)"
    )]
    Overloaded,
    /// The entry is larger than [`MAX_APP_ENTRY_BYTES`](crate::limits::MAX_APP_ENTRY_BYTES). Certainly not applied.
    #[error("the proposal has {found} bytes; at most {max} are allowed")]
    TooLarge {
        /// Size of the entry in bytes.
        found: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The node was stopped. The proposal may or may not be applied.
    #[error("the node was stopped")]
    Stopped,
}

/// The result of a proposal that was applied on this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Proposed {
    /// Index of the entry in the log.
    pub index: LogIndex,
    /// What [`ReplicatedState::apply`](crate::ReplicatedState::apply) returned on the leader.
    pub response: Bytes,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_that_may_pass_and_did_not_execute_are_retryable() {
        let text = String::new;
        let passing = [
            CallError::Deadline { waited_for: text() },
            CallError::Overloaded(text()),
            CallError::Unreachable(text()),
            CallError::Stopped,
        ];
        let permanent = [
            CallError::NoSuchService {
                node: NodeId::new("n1").unwrap(),
                service: text(),
            },
            CallError::NoSuchShard {
                shard: ShardId(1),
                shards: 1,
            },
            CallError::TooLarge { found: 2, max: 1 },
        ];
        let executed = [
            CallError::Service(Bytes::new()),
            CallError::Ambiguous(text()),
        ];
        for (errors, may_be_executed, is_retryable) in [
            (&passing[..], false, true),
            (&permanent, false, false),
            (&executed, true, false),
        ] {
            for error in errors {
                assert_eq!(error.may_be_executed(), may_be_executed, "{error:?}");
                assert_eq!(error.is_retryable(), is_retryable, "{error:?}");
            }
        }
    }
}
