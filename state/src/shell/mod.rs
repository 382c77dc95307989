//! Drives the [engine](crate::engine) of one node: runs handlers, talks to the store, and reads the clocks.
//!
//! Each module is a part with its own state. ARCHITECTURE.md lists them in the order in which they may use each other.

pub(crate) mod custody;
mod declarations;
pub(crate) mod execution;
mod feed;
mod gateway;
mod indexes;
mod inspector;
mod limits;
mod monitor;
pub(crate) mod node;
mod pipeline;
pub(crate) mod records;
pub(crate) mod registry;
mod scheduler;
pub(crate) mod service;
mod shards;
pub(crate) mod spans;
pub(crate) mod transaction;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use funk::ShardId;

use crate::engine::schedule::Input;
use custody::Custody;
use declarations::Declarations;
use gateway::Gateway;
use node::Node;
use records::Records;
use registry::Registry;
use shards::Shards;

/// The parts that a handler can reach.
///
/// Aligned, so that its reference count, which every request changes, has a cache line of its own.
#[repr(align(128))]
pub(crate) struct Shell {
    pub(crate) node: Arc<Node>,
    pub(crate) gateway: Arc<Gateway>,
    shards: Arc<Shards>,
    pub(crate) custody: Arc<Custody>,
    pub(crate) records: Arc<Records>,
    pub(crate) declarations: Arc<Declarations>,
    pub(crate) kinds: Arc<Registry>,
}

impl Shell {
    /// Follows a simulation that has advanced all wall clocks.
    pub(crate) fn set_skipped(&self, skipped: Duration) {
        self.node.clock().set_skipped_ms(skipped.as_millis() as i64);
        self.shards.schedule(Input::DueAt(0));
        if self.node.limits.admission_due_ms().is_some() {
            self.node.limits.want_all_rounds();
        }
    }

    /// What a simulation must not skip. `None` while the store is unavailable.
    pub(crate) async fn due_in_all_shards(
        &self,
        until: Duration,
    ) -> Option<Vec<(u64, ShardId, Bytes)>> {
        let shards = self.node.cluster().ok()?.shard_map().shards();
        let shards = Vec::from_iter((0..shards).map(ShardId));
        self.gateway
            .store
            .due(&shards, until.as_millis() as u64, i32::MAX as usize)
            .await
            .ok()
    }
}
