//! The feed's rows in the control shard. Earlier releases ignore these keys.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Boundary;

/// The key of the [`Setting`].
pub(crate) const SETTING_KEY: Bytes = Bytes::from_static(b"\xff\x02");
/// The key under which a table keeps the feed's start and end.
pub(crate) const HEAD_KEY: Bytes = Bytes::from_static(b"\xff\x03");
/// Followed by a reader's name. The value is the text of its position.
pub(crate) const READER_PREFIX: &[u8] = b"\xff\x04";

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
