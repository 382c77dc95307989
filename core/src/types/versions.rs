//! Protocol versions: which ones this program speaks, and how two nodes negotiate one.
//!
//! One number covers everything that nodes send to each other and write to the log: datagrams, streams, raft messages,
//! entries and snapshots. A node speaks a range of versions. Two nodes use the highest that both know; if there is none,
//! they refuse the connection, and the error names both ranges. The first fields of the handshake, which carry the
//! ranges, are the same in all versions.
//!
//! Every node must be able to apply what another one *writes to the log*. So the cluster has a version too: it starts
//! at [`FIRST`], and the leader raises it with a log entry once every raft member and every owner of shards
//! speaks the higher one. Until then it proposes nothing of that version. A node that meets an entry or snapshot
//! of an unknown version stops before it applies it. See `docs/operating/upgrades.md`.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The first protocol version. The log of every cluster begins with it.
pub const FIRST: u8 = 1;
/// The oldest protocol version that this release speaks: the newest one of the [`OLDEST_RELEASE`].
pub const OLDEST: u8 = 8;
/// The oldest release from which a running cluster upgrades to this one.
pub const OLDEST_RELEASE: &str = "0.1.4";
/// The newest protocol version that this release speaks. Raised with every change that older releases would not
/// understand.
pub const NEWEST: u8 = 9;

/// The versions that have changed the stored format. They stay for good, because the data of every release opens.
pub(crate) mod stored {
    /// The log has entries for orders, and for the first epoch after a recovery.
    pub(crate) const ORDER_AND_EPOCH_ENTRIES: u8 = 2;
    /// A change of the map has a shorter encoding.
    pub(crate) const SHORT_DELTAS: u8 = 3;
    /// The cluster has a register (rule P8).
    pub(crate) const REGISTER: u8 = 5;
}

/// The versions that a peer may lack. Delete each, with its branches, when [`OLDEST`] reaches it.
#[doc(hidden)]
pub mod since {
    /// All that release 0.2.0 sends or stores and 0.1.4 cannot read. `docs/internals/versions.md` lists it.
    pub const RELEASE_0_2: u8 = 9;
}

/// The protocol versions that a node speaks: `oldest` to `newest`, both included.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct VersionRange {
    /// The oldest version.
    pub oldest: u8,
    /// The newest version, not below `oldest`.
    pub newest: u8,
}

impl VersionRange {
    /// The versions that this release speaks.
    pub const SPOKEN: Self = Self {
        oldest: OLDEST,
        newest: NEWEST,
    };

    /// Whether a version is in the range.
    pub fn contains(self, version: u8) -> bool {
        (self.oldest..=self.newest).contains(&version)
    }

    /// The version that a node with this range speaks with one whose range is `theirs`: the highest that both know.
    pub fn common(self, theirs: Self) -> Result<u8, NoCommonVersion> {
        let newest = self.newest.min(theirs.newest);
        if newest >= self.oldest && newest >= theirs.oldest {
            Ok(newest)
        } else {
            Err(NoCommonVersion { ours: self, theirs })
        }
    }
}

impl Default for VersionRange {
    fn default() -> Self {
        Self::SPOKEN
    }
}

/// As people write it: `3`, or `1 to 3`.
impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.oldest == self.newest {
            write!(f, "{}", self.oldest)
        } else {
            write!(f, "{} to {}", self.oldest, self.newest)
        }
    }
}

/// Two nodes have no version in common.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{NO_COMMON_VERSION}: this node speaks {ours}, the other one {theirs}; {}", self.advice())]
pub struct NoCommonVersion {
    /// The versions that the node reporting the error speaks.
    pub ours: VersionRange,
    /// The versions that its peer speaks.
    pub theirs: VersionRange,
}

/// The beginning of that error in every release. A peer that refuses a connection sends its reason only as text.
pub(crate) const NO_COMMON_VERSION: &str = "no version of the protocol in common";

/// What to do about running nodes that are too old for this release.
pub(crate) fn ways_to_upgrade() -> String {
    format!(
        "either do a rolling upgrade to {OLDEST_RELEASE} first, or stop all nodes and then start them with this release; see \
         docs/operating/upgrades.md"
    )
}

impl NoCommonVersion {
    fn advice(&self) -> String {
        match self.ours.newest < self.theirs.newest {
            true => {
                "upgrade this node, by way of a release that speaks versions of both".to_owned()
            }
            false => format!("upgrade the other one: {}", ways_to_upgrade()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(oldest: u8, newest: u8) -> VersionRange {
        VersionRange { oldest, newest }
    }

    #[test]
    fn two_nodes_speak_the_highest_version_that_both_know() {
        for (ours, theirs, common) in [
            (range(1, 1), range(1, 2), Some(1)),
            (range(1, 2), range(1, 2), Some(2)),
            (range(2, 4), range(3, 9), Some(4)),
            (range(1, 1), range(2, 3), None),
            // What somebody sends who speaks nothing at all.
            (range(1, 2), range(2, 1), None),
        ] {
            assert_eq!(ours.common(theirs).ok(), common, "{ours}, {theirs}");
            assert_eq!(theirs.common(ours).ok(), common, "{theirs}, {ours}");
        }
    }

    #[test]
    fn the_error_names_both_ranges_and_who_is_to_be_upgraded() {
        let error = range(1, 2).common(range(3, 3)).unwrap_err().to_string();
        for part in ["speaks 1 to 2", "the other one 3;", "upgrade this node"] {
            assert!(error.contains(part), "{error}");
        }
        let error = range(3, 3).common(range(1, 2)).unwrap_err().to_string();
        assert!(error.contains("upgrade the other one"), "{error}");
    }
}
