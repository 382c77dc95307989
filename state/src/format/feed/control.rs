//! The feed's rows in the control shard.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Boundary;
use crate::types::feed::position::Position;

/// The key of the [`Setting`].
pub(crate) const SETTING_KEY: Bytes = Bytes::from_static(b"\xff\x02");
/// The key under which a table keeps the feed's start and end.
pub(crate) const HEAD_KEY: Bytes = Bytes::from_static(b"\xff\x03");
/// Followed by a reader's name. The value is the text of its position.
pub(crate) const READER_PREFIX: &[u8] = b"\xff\x04";
/// Followed by a handler's name. The value is its [`Coverage`].
pub(crate) const COVERAGE_PREFIX: &[u8] = b"\xff\x10";

/// Tells the owners to record, and readers which timeline is current (rules H4 and H5). Stored by position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Setting {
    /// 0 while the feed is being switched off.
    pub(crate) retention_bytes: u64,
    pub(crate) timeline: u64,
    /// The cluster's id and the store's generation for which the timeline is valid.
    pub(crate) cluster: u128,
    pub(crate) generation: u64,
    /// `None` until all owners comply.
    pub(crate) start: Option<Boundary>,
}

/// What a handler has received up to its position (rules H13 and H14). Stored by position.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Coverage {
    /// Empty: all kinds.
    pub(crate) kinds: Vec<String>,
    /// Whether it has dropped a kind since its last reset.
    pub(crate) has_dropped_kind: bool,
    /// Set while it scans the kinds that it has gained.
    pub(crate) partial_scan: Option<PartialScan>,
    /// How often its position was trimmed, since it last kept up.
    pub(crate) gaps: u32,
    pub(crate) last_gap_ms: u64,
}

/// A scan that leaves kinds out. Stored by position.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct PartialScan {
    /// The rest holds only while this is the handler's position.
    pub(crate) position: Position,
    /// The handler has the present state of these already.
    pub(crate) complete_kinds: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::custody::{decode, encode};
    use crate::types::feed::position::Point;

    #[test]
    fn golden_bytes_of_a_coverage() {
        let position = Position::from(Point {
            timeline: 1,
            offset: 2,
            sum: 3,
        });
        let text = position.to_string();
        let golden = [
            b"\x01\x02\x01a\x01b\x00\x01\x0e",
            text.as_bytes(),
            b"\x01\x01a\x02\x09",
        ]
        .concat();
        let coverage = Coverage {
            kinds: vec!["a".to_owned(), "b".to_owned()],
            has_dropped_kind: false,
            partial_scan: Some(PartialScan {
                position,
                complete_kinds: vec!["a".to_owned()],
            }),
            gaps: 2,
            last_gap_ms: 9,
        };
        assert_eq!(encode(&coverage), golden);
        assert_eq!(decode(&golden), Some(coverage));
    }
}
