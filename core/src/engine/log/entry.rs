//! The entries of the replicated log. Each is a version byte followed by postcard; golden tests pin the bytes.
//!
//! The version byte is the first protocol version that supports the entry. See [`versions`](crate::versions).

use bytes::Bytes;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::engine::map::encoding;
use crate::types::cordons::Cordon;
use crate::types::ids::{Epoch, Instance, LogIndex, NodeId, ShardId, Term};
use crate::types::limits::{MAX_APP_ENTRY_BYTES, MAX_LOG_MESSAGE_BYTES};
use crate::types::orders::StandingOrder;
use crate::types::timing::LeaseSpans;
use crate::types::versions::{FIRST, VersionRange, stored};

/// Maximum length of a proposal's reason, in bytes. A longer one is truncated.
pub const MAX_REASON_BYTES: usize = 256;

/// The content of an entry of the replicated log. Rule numbers refer to `docs/internals/protocol.md`.
///
/// # Encoding
///
/// The encoding is the same in every release. It is one byte for the [`version`](Self::version), one for the type, and then the
/// fields in [postcard](https://postcard.jamesmunns.com/wire-format): numbers are LEB128, strings and bytes follow their length, and an
/// option begins with 0 or 1.
///
/// | type | variant | fields |
/// | --- | --- | --- |
/// | 0 | `LeaderOpened` | the leader's name and boot id; `leader_bound` and `lease` in nanoseconds |
/// | 1 | `ProposedShardMap` | `base`, `assignment`, `reason` |
/// | 2 | `ShardMapCommitted` | `map`, `term` |
/// | 3 | `App` | `shard`, `epoch`, `bytes` |
/// | 4 | `VersionRaised` | none: the first byte is the version |
/// | 5 | `NodeCordoned` | `node`; `cordon`, with 0 for cordoned and 1 for drained |
/// | 6 | `EarlierLeasesLapsed` | `leader_bound` and `lease` in nanoseconds; `term` |
/// | 7 | `EpochsBegin` | `after` |
/// | 8 | `Ordered` | the position of the [`StandingOrder`]'s variant, from 0, and its fields |
///
/// ```
/// use funk::ids::{LogIndex, Term};
/// use funk::log::LogMessage;
/// use funk::versions::VersionRange;
///
/// let message = LogMessage::ShardMapCommitted { map: LogIndex(300), term: Term(7) };
/// let bytes = message.encode();
/// assert_eq!(bytes, [1, 2, 0xac, 0x02, 7][..]);
/// assert_eq!(LogMessage::decode(&bytes, VersionRange::SPOKEN), Ok(message));
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum LogMessage {
    /// Opens a term (rules P1, L4). Names the leader and its lease durations, so that the next leader knows which node may
    /// still be serving without a grant, and how long to wait.
    LeaderOpened {
        /// The leader of the entry's term.
        leader: Instance,
        /// The lease durations that it uses in this term.
        spans: LeaseSpans,
    },
    /// A shard map that the leader proposes. Epochs and the ack set are computed when it is applied (rule P2).
    ProposedShardMap {
        /// The committed map from which it was computed. The entry is void if another map is committed.
        base: LogIndex,
        /// The owners, in full or as the difference from `base`. The format is internal: [`Cluster::history`](crate::Cluster::history)
        /// lists the moves.
        assignment: Bytes,
        /// A human-readable reason.
        reason: String,
    },
    /// Every node of the ack set has drained or is excused. Commits the proposal at `map` if that is still the latest.
    ShardMapCommitted {
        /// The proposal.
        map: LogIndex,
        /// Term of the leader that decided it; void if the entry's own term differs (rule P1).
        term: Term,
    },
    /// An entry of the application or of the entities. [`LogEntry::proposed`](crate::log::LogEntry::proposed) tells them apart.
    App {
        /// The shard whose guard proposed it; `None`: not guarded.
        shard: Option<ShardId>,
        /// That guard's epoch.
        epoch: Epoch,
        /// The application's bytes.
        bytes: Bytes,
    },
    /// All members support this version, so later entries may require it. The entry itself has that version, so that a node
    /// without support stops here.
    VersionRaised {
        /// At least 2: a cluster begins with 1.
        version: u8,
    },
    /// Sets or clears a node's cordon (rule M9).
    NodeCordoned {
        /// The node, in any incarnation.
        node: NodeId,
        /// The cordon; `None` clears it.
        cordon: Option<Cordon>,
    },
    /// All leases of earlier leaders have expired, so only this leader's durations count from now on (rule L4). Written only
    /// if the durations differ, as they do when nodes are configured differently.
    EarlierLeasesLapsed {
        /// The lease durations of the leader of the entry's term.
        spans: LeaseSpans,
        /// Its term; void if the entry's own term differs (rule P1).
        term: Term,
    },
    /// Every later epoch is larger than `after`. Written before a cluster's first map, so that its epochs exceed those of any
    /// earlier cluster with its name (rule P7). Since version 2.
    EpochsBegin {
        /// The largest epoch that may have been issued before.
        after: Epoch,
    },
    /// An operator's order that applies until it is revoked (rules M14, M15). Since version 2.
    Ordered(StandingOrder),
}

/// Why a log message cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogMessageError {
    /// The input is empty.
    #[error("a log message is empty")]
    Empty,
    /// Written by a newer release, after all members of the cluster had been upgraded to it.
    #[error(
        "it has protocol version {found}, and this program knows versions up to {newest}; upgrade this node to the release \
         that the others run (its data directory stays usable, and it resumes where it stopped)"
    )]
    UnknownVersion {
        /// The version byte.
        found: u8,
        /// The newest version that this node knows.
        newest: u8,
    },
    /// A type that this version does not have.
    #[error("log message type {found} is unknown in its version")]
    UnknownType {
        /// The type byte.
        found: u8,
    },
    /// Larger than [`MAX_LOG_MESSAGE_BYTES`], or an application's entry larger than [`MAX_APP_ENTRY_BYTES`].
    #[error("log message of {found} bytes; at most {max} are allowed")]
    TooLarge {
        /// Its size.
        found: usize,
        /// The bound.
        max: usize,
    },
    /// Bytes follow the message.
    #[error("{0} bytes follow the log message")]
    Trailing(usize),
    /// Anything else.
    #[error("a log message cannot be read: {0}")]
    Malformed(String),
}

/// The encoded form: the order of variants is the type byte and must not change.
#[derive(Serialize, Deserialize)]
enum Body {
    LeaderOpened(Instance, LeaseSpans),
    ProposedShardMap(LogIndex, Bytes, String),
    ShardMapCommitted(LogIndex, Term),
    App(Option<ShardId>, Epoch, Bytes),
    VersionRaised,
    NodeCordoned(NodeId, Option<Cordon>),
    EarlierLeasesLapsed(LeaseSpans, Term),
    EpochsBegin(Epoch),
    Ordered(StandingOrder),
}

/// How many variants [`Body`] has.
const TYPES: u8 = 9;
/// The type bytes that version 1 lacks: [`Body::VersionRaised`], [`Body::EpochsBegin`] and [`Body::Ordered`].
const TYPES_AFTER_VERSION_1: [u8; 3] = [4, 7, 8];

impl LogMessage {
    /// The first protocol version that supports this entry. It must not be proposed while a member supports only older ones.
    pub fn version(&self) -> u8 {
        match self {
            Self::LeaderOpened { .. }
            | Self::ShardMapCommitted { .. }
            | Self::App { .. }
            | Self::NodeCordoned { .. }
            | Self::EarlierLeasesLapsed { .. } => FIRST,
            Self::ProposedShardMap { assignment, .. } => encoding::version_of(assignment),
            Self::EpochsBegin { .. } | Self::Ordered(_) => stored::ORDER_AND_EPOCH_ENTRIES,
            Self::VersionRaised { version } => *version,
        }
    }

    /// Encodes the version byte, the type byte and the content.
    pub fn encode(&self) -> Bytes {
        let body = match self.clone() {
            Self::LeaderOpened { leader, spans } => Body::LeaderOpened(leader, spans),
            Self::ProposedShardMap {
                base,
                assignment,
                mut reason,
            } => {
                reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
                Body::ProposedShardMap(base, assignment, reason)
            }
            Self::ShardMapCommitted { map, term } => Body::ShardMapCommitted(map, term),
            Self::App {
                shard,
                epoch,
                bytes,
            } => Body::App(shard, epoch, bytes),
            Self::VersionRaised { .. } => Body::VersionRaised,
            Self::NodeCordoned { node, cordon } => Body::NodeCordoned(node, cordon),
            Self::EarlierLeasesLapsed { spans, term } => Body::EarlierLeasesLapsed(spans, term),
            Self::EpochsBegin { after } => Body::EpochsBegin(after),
            Self::Ordered(order) => Body::Ordered(order),
        };
        postcard::to_extend(&body, vec![self.version()])
            .expect("plain data always encodes")
            .into()
    }

    /// The version to which this encoded entry raises the cluster, if it does. It decodes no long entry.
    pub(crate) fn raised_version(bytes: &[u8]) -> Option<u8> {
        const MAX_BYTES: usize = 8;
        let short = Some(bytes).filter(|bytes| bytes.len() <= MAX_BYTES)?;
        match Self::decode(short, VersionRange::SPOKEN) {
            Ok(Self::VersionRaised { version }) => Some(version),
            _ => None,
        }
    }

    /// Decodes the output of [`encode`](Self::encode). Accepts every version up to `versions.newest`, even below the range.
    ///
    /// # Errors
    ///
    /// If the bytes are not exactly one message of such a version. No input causes a panic.
    pub fn decode(bytes: &[u8], versions: VersionRange) -> Result<Self, LogMessageError> {
        if bytes.len() > MAX_LOG_MESSAGE_BYTES {
            return Err(LogMessageError::TooLarge {
                found: bytes.len(),
                max: MAX_LOG_MESSAGE_BYTES,
            });
        }
        let (&version, body) = bytes.split_first().ok_or(LogMessageError::Empty)?;
        if version < FIRST || version > versions.newest {
            return Err(LogMessageError::UnknownVersion {
                found: version,
                newest: versions.newest,
            });
        }
        let is_unknown = |found: u8| {
            found >= TYPES || (version == FIRST && TYPES_AFTER_VERSION_1.contains(&found))
        };
        if let Some(&found) = body.first().filter(|&&found| is_unknown(found)) {
            return Err(LogMessageError::UnknownType { found });
        }
        let (body, rest) = postcard::take_from_bytes(body)
            .map_err(|e| LogMessageError::Malformed(e.to_string()))?;
        if !rest.is_empty() {
            return Err(LogMessageError::Trailing(rest.len()));
        }
        Ok(match body {
            Body::LeaderOpened(leader, spans) => Self::LeaderOpened { leader, spans },
            Body::ProposedShardMap(_, assignment, _)
                if encoding::version_of(&assignment) > version =>
            {
                let reason = format!("version {version} does not support this proposal encoding");
                return Err(LogMessageError::Malformed(reason));
            }
            Body::ProposedShardMap(base, assignment, reason) => Self::ProposedShardMap {
                base,
                assignment,
                reason,
            },
            Body::ShardMapCommitted(map, term) => Self::ShardMapCommitted { map, term },
            Body::App(_, _, bytes) if bytes.len() > MAX_APP_ENTRY_BYTES => {
                return Err(LogMessageError::TooLarge {
                    found: bytes.len(),
                    max: MAX_APP_ENTRY_BYTES,
                });
            }
            Body::App(shard, epoch, bytes) => Self::App {
                shard,
                epoch,
                bytes,
            },
            Body::VersionRaised => Self::VersionRaised { version },
            Body::NodeCordoned(node, cordon) => Self::NodeCordoned { node, cordon },
            Body::EarlierLeasesLapsed(spans, term) => Self::EarlierLeasesLapsed { spans, term },
            Body::EpochsBegin(after) => Self::EpochsBegin { after },
            Body::Ordered(order) => Self::Ordered(order),
        })
    }
}

/// Raft entries embed a message in the format of [`LogMessage::encode`].
impl Serialize for LogMessage {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.encode().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for LogMessage {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::decode(&Bytes::deserialize(deserializer)?, VersionRange::SPOKEN)
            .map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::types::ids::BootId;
    use proptest::prelude::*;

    /// One that knows more than this program writes.
    const KNOWN: VersionRange = VersionRange {
        oldest: 1,
        newest: 3,
    };

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn golden_bytes() {
        let leader = Instance {
            node: NodeId::new("n1").unwrap(),
            boot: BootId(300),
        };
        let map = Bytes::from_static(&[0xaa, 0xbb]);
        let spans = LeaseSpans {
            leader_bound: Duration::from_nanos(300),
            lease: Duration::from_nanos(4),
        };
        let cases = [
            (
                LogMessage::LeaderOpened { leader, spans },
                "0100026e31ac02ac0204",
            ),
            (
                LogMessage::EarlierLeasesLapsed {
                    spans,
                    term: Term(5),
                },
                "0106ac020405",
            ),
            (
                LogMessage::ProposedShardMap {
                    base: LogIndex(7),
                    assignment: map.clone(),
                    reason: "x".into(),
                },
                "01010702aabb0178",
            ),
            (
                LogMessage::ShardMapCommitted {
                    map: LogIndex(300),
                    term: Term(2),
                },
                "0102ac0202",
            ),
            (
                LogMessage::App {
                    shard: Some(ShardId(5)),
                    epoch: Epoch(9),
                    bytes: map.clone(),
                },
                "010301050902aabb",
            ),
            (
                LogMessage::App {
                    shard: None,
                    epoch: Epoch(0),
                    bytes: map,
                },
                "0103000002aabb",
            ),
            (LogMessage::VersionRaised { version: 3 }, "0304"),
            (LogMessage::EpochsBegin { after: Epoch(300) }, "0207ac02"),
            (
                LogMessage::NodeCordoned {
                    node: NodeId::new("n1").unwrap(),
                    cordon: Some(Cordon::Drained),
                },
                "0105026e310101",
            ),
            (
                LogMessage::NodeCordoned {
                    node: NodeId::new("n1").unwrap(),
                    cordon: None,
                },
                "0105026e3100",
            ),
            (
                LogMessage::Ordered(StandingOrder::Pin(ShardId(5), NodeId::new("n1").ok())),
                "0208000501026e31",
            ),
            (LogMessage::Ordered(StandingOrder::Freeze(true)), "02080101"),
            (
                LogMessage::Ordered(StandingOrder::Forget(NodeId::new("n1").unwrap())),
                "020803026e31",
            ),
        ];
        for (message, golden) in cases {
            assert_eq!(hex(&message.encode()), golden, "{message:?}");
            assert_eq!(LogMessage::decode(&message.encode(), KNOWN), Ok(message));
        }
    }

    #[test]
    fn what_cannot_be_read_is_told_apart() {
        assert_eq!(LogMessage::decode(&[], KNOWN), Err(LogMessageError::Empty));
        assert_eq!(
            LogMessage::decode(&[4, 0], KNOWN),
            Err(LogMessageError::UnknownVersion {
                found: 4,
                newest: 3,
            })
        );
        assert_eq!(
            LogMessage::decode(&[1, 4], KNOWN),
            Err(LogMessageError::UnknownType { found: 4 })
        );
        for found in [7, 8, 9] {
            assert_eq!(
                LogMessage::decode(&[1, found], KNOWN),
                Err(LogMessageError::UnknownType { found })
            );
        }
        assert_eq!(
            LogMessage::decode(&[1, 2, 3, 4, 5, 6], KNOWN),
            Err(LogMessageError::Trailing(2))
        );
        assert!(matches!(
            LogMessage::decode(&[1, 2, 3], KNOWN),
            Err(LogMessageError::Malformed(_))
        ));
        let bytes = Bytes::from(vec![0; MAX_APP_ENTRY_BYTES + 1]);
        let large = LogMessage::App {
            shard: None,
            epoch: Epoch(0),
            bytes,
        }
        .encode();
        assert!(matches!(
            LogMessage::decode(&large, KNOWN),
            Err(LogMessageError::TooLarge { .. })
        ));
    }

    fn any_spans() -> impl Strategy<Value = LeaseSpans> {
        any::<(u64, u64)>().prop_map(|(leader_bound, lease)| LeaseSpans {
            leader_bound: Duration::from_nanos(leader_bound),
            lease: Duration::from_nanos(lease),
        })
    }

    fn any_message() -> impl Strategy<Value = LogMessage> {
        let bytes = || prop::collection::vec(any::<u8>(), 0..300).prop_map(Bytes::from);
        prop_oneof![
            ("[a-z0-9]{1,63}", any::<u64>(), any_spans()).prop_map(|(node, boot, spans)| {
                LogMessage::LeaderOpened {
                    leader: Instance {
                        node: NodeId::new(&node).unwrap(),
                        boot: BootId(boot),
                    },
                    spans,
                }
            }),
            (any_spans(), any::<u64>()).prop_map(|(spans, term)| LogMessage::EarlierLeasesLapsed {
                spans,
                term: Term(term),
            }),
            (any::<u64>(), bytes(), "\\PC{0,80}").prop_map(|(base, assignment, reason)| {
                LogMessage::ProposedShardMap {
                    base: LogIndex(base),
                    assignment,
                    reason,
                }
            }),
            (2..=3_u8).prop_map(|version| LogMessage::VersionRaised { version }),
            any::<u64>().prop_map(|after| LogMessage::EpochsBegin {
                after: Epoch(after)
            }),
            (any::<u32>(), prop::option::of("[a-z0-9]{1,63}")).prop_map(|(shard, node)| {
                let node = node.map(|node| NodeId::new(&node).unwrap());
                LogMessage::Ordered(StandingOrder::Pin(ShardId(shard), node))
            }),
            any::<(u64, u64)>().prop_map(|(map, term)| LogMessage::ShardMapCommitted {
                map: LogIndex(map),
                term: Term(term),
            }),
            ("[a-z0-9]{1,63}", any::<Option<bool>>()).prop_map(|(node, drained)| {
                LogMessage::NodeCordoned {
                    node: NodeId::new(&node).unwrap(),
                    cordon: drained.map(|drained| match drained {
                        true => Cordon::Drained,
                        false => Cordon::Cordoned,
                    }),
                }
            }),
            (any::<Option<u32>>(), any::<u64>(), bytes()).prop_map(|(shard, epoch, bytes)| {
                LogMessage::App {
                    shard: shard.map(ShardId),
                    epoch: Epoch(epoch),
                    bytes,
                }
            }),
        ]
    }

    proptest! {
        #[test]
        fn any_message_comes_back_but_for_the_end_of_a_long_reason(mut message in any_message()) {
            let decoded = LogMessage::decode(&message.encode(), KNOWN);
            if let LogMessage::ProposedShardMap { reason, .. } = &mut message {
                reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
            }
            prop_assert_eq!(decoded, Ok(message));
        }

        #[test]
        fn no_part_of_a_message_is_a_message(message in any_message(), cut in any::<prop::sample::Index>()) {
            let bytes = message.encode();
            prop_assert!(LogMessage::decode(&bytes[..cut.index(bytes.len())], KNOWN).is_err());
        }

        #[test]
        fn hostile_bytes_are_errors_or_come_back(mut bytes in prop::collection::vec(any::<u8>(), 0..64), own in any::<bool>()) {
            if own && !bytes.is_empty() { bytes[0] = FIRST; }
            if let Ok(message) = LogMessage::decode(&bytes, KNOWN) {
                prop_assert_eq!(LogMessage::decode(&message.encode(), KNOWN), Ok(message));
            }
        }
    }
}
