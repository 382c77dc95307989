//! What caller and owner say to each other: one request frame, one response frame on a stream of its own.
//!
//! From protocol version 2 on a request comes with a [`CallTicket`] and a [`Context`](crate::types::context::Context), and a response
//! with what the owner's clock shows.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::call_ids::CallId;
use super::clocks::ClockReading;
use crate::types::ids::{Epoch, Instance, LogIndex, ShardId};
use crate::types::time::Time;

/// The first version in which calls have identities.
pub(crate) const EXACT_CALLS_VERSION: u8 = 2;

/// A call on its way to the owner.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct CallRequest {
    pub(super) service: String,
    pub(super) shard: ShardId,
    pub(super) key: Bytes,
    #[serde(deserialize_with = "crate::wire::shared")]
    pub(super) body: Bytes,
    /// The map by which the caller found the owner: an owner that is behind catches up before it answers.
    pub(super) map: LogIndex,
    /// How long the caller waits, in microseconds: clocks are not compared. In version 2 the origin, a client perhaps: later
    /// copies may name later ends in their tickets, but none beyond that (rule C2).
    pub(super) time_left_us: u64,
}

/// What makes a call exact: see "Calls" in `docs/protocol.md`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct CallTicket {
    pub(super) id: CallId,
    /// The epoch of the shard for which this copy was sent: under another one it is not executed (rule C3).
    pub(super) epoch: Epoch,
    /// When the call has ended at the latest, on the clock of whoever reads this (rule C4).
    pub(super) until: Time,
    /// Whether it may be executed again after it was interrupted.
    pub(super) idempotent: bool,
}

/// What became of it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum CallResponse {
    /// The service's answer.
    Answer {
        epoch: Epoch,
        #[serde(deserialize_with = "crate::wire::shared")]
        body: Bytes,
    },
    /// The service's own error.
    ServiceError(Bytes),
    /// Certainly not executed: another node owns the shard by map `map`.
    NotOwner {
        owner: Option<Instance>,
        epoch: Epoch,
        map: LogIndex,
    },
    /// Certainly not executed: the shard is on its way in or out, or the lease has lapsed. Ask again.
    NotServing,
    /// Certainly not executed: too many calls wait.
    Overloaded,
    /// Certainly not executed: no such service there.
    NoSuchService,
    /// It may have been executed, perhaps in part. It has ended; executed again, it might succeed.
    Interrupted(String),
    /// It was executed, or begun, and has ended; executed again, it would end like this again. (Since version 2.)
    Failed(String),
    /// Certainly not executed for this copy: the call had ended when it came. (Since version 2.)
    Ended,
    /// As [`NotServing`](Self::NotServing), with the reason. (Since version 2.)
    NotYetServing(String),
}

impl CallResponse {
    /// The same for a caller that speaks version 1.
    pub(super) fn for_version_1(self) -> Self {
        match self {
            Self::Failed(reason) => Self::Interrupted(reason),
            Self::Ended | Self::NotYetServing(_) => Self::NotServing,
            same => same,
        }
    }
}

/// A response of version 2.
pub(super) type TimedResponse = (ClockReading, CallResponse);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::{BootId, NodeId};
    use crate::wire::encode;

    /// Nodes of version 1 read and write exactly these bytes.
    #[test]
    fn the_bytes_of_version_1_stand_still() {
        let request = CallRequest {
            service: "s".into(),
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
        ] {
            assert_eq!(encode(&response), bytes);
            assert_eq!(response.clone().for_version_1(), response);
        }
        let new = [
            CallResponse::Failed("f".into()),
            CallResponse::Ended,
            CallResponse::NotYetServing("w".into()),
        ];
        for response in new {
            assert!(encode(&response.for_version_1())[0] <= 6);
        }
    }
}
