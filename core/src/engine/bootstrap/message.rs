//! The messages between candidates that form a cluster.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::types::ids::{BootId, ClusterId, Instance, RaftId};

/// Maximum size of a bootstrap set, so that an invitation with names of full length fits into a datagram. If more candidates
/// are expected, only this many promise, and the initiator merely waits to see the others.
pub const MAX_SET_MEMBERS: usize = 12;

/// A message between candidates. It may be lost, duplicated or delayed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BootstrapMessage {
    /// Initiator to member: a request to promise to this set.
    Invite(Invite),
    /// Member to initiator: the promise.
    Promise {
        /// The set.
        cluster: ClusterId,
    },
    /// Member to initiator: the invitation is rejected for now.
    Refuse {
        /// The set.
        cluster: ClusterId,
        /// The reason.
        reason: Refusal,
    },
    /// Promised member to the initiator or, if that is gone, to the other members: a query for the status of the set.
    Ask {
        /// The set.
        cluster: ClusterId,
        /// The incarnation that created it.
        initiator: Instance,
    },
    /// The response to `Ask`. An initiator that aborts a set also sends it unsolicited.
    Status {
        /// The set.
        cluster: ClusterId,
        /// What the sender knows of it.
        status: Status,
    },
    /// To all candidates: do not wait for the sender, which is bound to a set that has not become a cluster.
    Busy,
}

/// An invitation to a bootstrap set. The set is identified by the random id of the cluster that it would form.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Invite {
    /// Id of the cluster.
    pub cluster: ClusterId,
    /// The initiator's `bootstrap_expect`.
    pub expect: u16,
    /// All members, sorted by name; the first is the initiator.
    pub members: Vec<RaftId>,
    /// How many of them, from the first, become the voters.
    pub voters: u16,
    /// The intended incarnation of the receiver.
    pub boot: BootId,
    /// The receiver's address, as it will be written to the log.
    pub addr: SocketAddr,
}

/// Why a candidate rejects an invitation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Refusal {
    /// It is promised to another set, or has initialised its own.
    Bound,
    /// Its log belongs to this cluster already.
    Initialised(ClusterId),
    /// It knows of a cluster to join.
    Heard(ClusterId),
    /// It sees a candidate with a smaller name, which should be the initiator.
    Smaller,
    /// It does not see the initiator as a candidate yet, or sees another member with a different store.
    Unknown,
    /// It expects another number of candidates.
    OtherExpect(u16),
    /// It is leaving, or only joins.
    NoCandidate,
}

/// What a node knows of a bootstrap set.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Status {
    /// The sender is its initiator, or still waits for it.
    Pending,
    /// The sender's log belongs to this cluster.
    Initialised(ClusterId),
    /// The sender's log is empty and it no longer sees the initiator. It may be promised to the set.
    Uninitialised,
    /// The sender is its initiator and will never initialise it.
    Void,
    /// The sender's log is empty, and it neither holds nor will give a promise to the set, because it knows of a later
    /// incarnation of the initiator. If the sender's store is in the set, the set never started or has lost its quorum.
    Unpromised,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ids::{NodeId, StoreId};
    use crate::types::limits::MAX_DATAGRAM_BYTES;

    #[test]
    fn the_largest_invitation_fits_a_datagram() {
        let member = |n: usize| RaftId {
            node: NodeId::new(&format!("{n:063}")).unwrap(),
            store: StoreId(u64::MAX),
        };
        let invite = Invite {
            cluster: ClusterId(u128::MAX),
            expect: u16::MAX,
            members: (0..MAX_SET_MEMBERS).map(member).collect(),
            voters: u16::MAX,
            boot: BootId(u64::MAX),
            addr: "[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff]:65535"
                .parse()
                .unwrap(),
        };
        let bytes = postcard::to_allocvec(&BootstrapMessage::Invite(invite)).unwrap();
        assert!(bytes.len() + 32 <= MAX_DATAGRAM_BYTES, "{}", bytes.len());
    }
}
