//! The wire format of a call between nodes: one request frame, then one response frame.
//!
//! A request carries a [`CallTicket`] and a [`Context`](crate::types::context::Context), and a
//! response carries the owner's clock reading. The stream is then pooled and reused for later calls, one at a time, unless it
//! carried a large message.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::call_ids::CallId;
use super::clocks::ClockReading;
use crate::types::ids::{Epoch, Instance, LogIndex, ShardId};
use crate::types::time::Time;

/// One attempt of a call, as sent to the owner.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct CallRequest<'a> {
    pub(super) service: &'a str,
    pub(super) shard: ShardId,
    pub(super) key: Bytes,
    #[serde(deserialize_with = "crate::wire::shared")]
    pub(super) body: Bytes,
    /// The map in which the caller found the owner. An owner that is behind catches up before it responds.
    pub(super) map: LogIndex,
    /// The time left at the origin, which may be a client, in microseconds. It bounds the deadline in the ticket of every later
    /// attempt (rule C2).
    pub(super) time_left_us: u64,
}

/// The id, epoch and deadline that make a call exact (rules C1 to C4).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct CallTicket {
    pub(super) id: CallId,
    /// The shard's epoch that this attempt is for. It does not execute under any other (rule C3).
    pub(super) epoch: Epoch,
    /// The deadline, on the receiver's clock (rule C4).
    pub(super) until: Time,
    /// Whether the call may execute again after an interruption.
    pub(super) idempotent: bool,
}

/// The outcome of an attempt.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum CallResponse {
    /// The service's response.
    Answer {
        epoch: Epoch,
        #[serde(deserialize_with = "crate::wire::shared")]
        body: Bytes,
    },
    /// The service's own error.
    ServiceError(Bytes),
    /// Not executed: another node owns the shard according to `map`.
    NotOwner {
        owner: Option<Instance>,
        epoch: Epoch,
        map: LogIndex,
    },
    /// Not executed: the shard is being handed over, or the lease has expired. The caller retries.
    NotServing,
    /// Not executed: too many calls are waiting.
    Overloaded,
    /// Not executed: the owner has no such service.
    NoSuchService,
    /// May have executed, possibly in part, and is no longer running. A retry might succeed.
    Interrupted(String),
    /// Executed, at least in part, and is no longer running. A retry would fail the same way.
    Failed(String),
    /// This attempt was not executed: it arrived after the call had ended.
    Ended,
    /// Like [`NotServing`](Self::NotServing), with the reason.
    NotYetServing(String),
}

/// The response frame.
pub(super) type TimedResponse = (ClockReading, CallResponse);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::{BootId, NodeId};
    use crate::wire::encode;

    #[test]
    fn the_bytes_stand_still() {
        let request = CallRequest {
            service: "s",
            shard: ShardId(3),
            key: "k".into(),
            body: "body".into(),
            map: LogIndex(9),
            time_left_us: 5,
        };
        assert_eq!(&encode(&request)[..], b"\x01s\x03\x01k\x04body\x09\x05");
        let owner = Instance {
            node: NodeId::new("b").unwrap(),
            boot: BootId(4),
        };
        let (epoch, map) = (Epoch(7), LogIndex(8));
        let answer = CallResponse::Answer {
            epoch,
            body: "x".into(),
        };
        let not_owner = CallResponse::NotOwner {
            owner: Some(owner),
            epoch,
            map,
        };
        for (response, bytes) in [
            (answer, &b"\x00\x07\x01x"[..]),
            (CallResponse::ServiceError("e".into()), b"\x01\x01e"),
            (not_owner, b"\x02\x01\x01b\x04\x07\x08"),
            (CallResponse::NotServing, b"\x03"),
            (CallResponse::Overloaded, b"\x04"),
            (CallResponse::NoSuchService, b"\x05"),
            (CallResponse::Interrupted("i".into()), b"\x06\x01i"),
            (CallResponse::Failed("f".into()), b"\x07\x01f"),
            (CallResponse::Ended, b"\x08"),
            (CallResponse::NotYetServing("w".into()), b"\x09\x01w"),
        ] {
            assert_eq!(encode(&response), bytes);
        }
    }
}
