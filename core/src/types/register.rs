//! The cluster's register: one small value in the log, in which `funk-state` remembers its store (rule P8).
//!
//! A write is an application entry that is guarded by [`SHARD`], with the expected revision as its epoch. Such an
//! entry is rejected as stale until the cluster has reached [its version](super::versions::stored::REGISTER).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::ids::{Epoch, ShardId};
use super::shard_map::StaleEpoch;

pub(crate) const SHARD: ShardId = ShardId(u32::MAX);

/// A value with its revision.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Register {
    /// Starts at 1, so that a write which expects 0 only reads.
    pub revision: u64,
    /// Empty at first.
    pub value: Bytes,
}

impl Default for Register {
    fn default() -> Self {
        Self {
            revision: 1,
            value: Bytes::new(),
        }
    }
}

impl Register {
    pub(crate) fn swap(&mut self, given: Epoch, value: &Bytes) -> Result<Self, StaleEpoch> {
        let (shard, current) = (SHARD, Epoch(self.revision));
        if given != current {
            return Err(StaleEpoch {
                shard,
                given,
                current,
            });
        }
        self.revision = self.revision.saturating_add(1);
        self.value = Bytes::copy_from_slice(value);
        Ok(self.clone())
    }
}
