//! Hidden methods through which a simulator adapts a program's node, and looks at it.

use super::traced;
use crate::api::builder::Builder;
use crate::api::cluster::Cluster;
use crate::storage::Storage;
use crate::types::ids::{MemberKind, ShardId};
use crate::types::settings::Settings;
use crate::types::state::ReplicatedState;

/// What [`Builder::simulate`] has found.
#[derive(Clone, Copy, Debug)]
pub struct Simulated {
    /// Whether the node is a member, and keeps its log in memory.
    pub is_in_memory: bool,
    /// Whether the program has a service or a replicated state of its own.
    pub is_traced: bool,
    /// Whether it may start tasks of its own.
    pub has_start_hooks: bool,
}

#[doc(hidden)]
impl Builder {
    /// Adapts a complete description of a node to a simulation.
    ///
    /// `disk` replaces a data directory. `snapshot_every` applies to a program with a replicated state, unless
    /// it has changed that setting.
    pub fn simulate(&mut self, disk: Storage, snapshot_every: Option<u64>) -> Simulated {
        let chosen = self.parts.storage.as_ref();
        let is_in_memory =
            self.settings.kind != MemberKind::NonMember && !chosen.is_some_and(Storage::has_files);
        if chosen.and_then(Storage::path).is_some() {
            self.parts.storage = Some(disk);
        }
        if let Some(entries) = snapshot_every
            && self.parts.state.is_some()
            && self.settings.snapshot_every == Settings::default().snapshot_every
        {
            self.settings.snapshot_every = entries;
        }
        // Nodes that have lost their logs may form a new cluster, whose entries have the same indexes.
        let is_traced = traced::wrap(&mut self.parts, !is_in_memory);
        Simulated {
            is_in_memory,
            is_traced,
            has_start_hooks: !self.parts.on_start.is_empty(),
        }
    }

    /// The program's replicated state, which has applied no entry.
    pub fn into_state(self) -> Option<Box<dyn ReplicatedState>> {
        self.parts.state
    }
}

#[doc(hidden)]
impl Cluster {
    /// Why not all shards are served, as far as this node can tell. It reads no clock.
    pub fn unserved(&self) -> Option<String> {
        let (node, map) = (self.node_id(), self.shard_map());
        let mut shards = (0..map.shards()).map(ShardId);
        if let Some(reason) = self.node().unacquired.any_reason() {
            Some(format!(
                "{node} cannot acquire its shards: {}",
                reason.details
            ))
        } else if let Some(shard) = shards.find(|shard| map.owner(*shard).is_none()) {
            Some(format!("shard {shard} has no owner"))
        } else {
            (!self.serves_its_shards()).then(|| format!("{node} does not serve its shards: a task may still hold a guard after `draining`, or `acquire` or `release` may not have returned"))
        }
    }
}
