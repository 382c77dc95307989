//! Hidden methods through which a simulator adapts a program's node, and looks at it.

use super::traced;
use crate::api::builder::Builder;
use crate::api::cluster::Cluster;
use crate::storage::Storage;
use crate::types::ids::{MemberKind, ShardId};
use crate::types::settings::Settings;

/// Where a program has chosen to keep its log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StorageChoice {
    /// It has not chosen. In production its log would be in memory.
    Unset,
    /// In memory.
    Memory,
    /// On a disk, or nowhere because the node is no member.
    Durable,
}

/// What [`Builder::simulate`] has found.
#[derive(Clone, Copy, Debug)]
pub struct Simulated {
    /// Where the program keeps its log.
    pub storage: StorageChoice,
    /// Whether the program has a service or a replicated state of its own.
    pub is_traced: bool,
}

#[doc(hidden)]
impl Builder {
    /// Adapts a complete description of a node to a simulation.
    ///
    /// `disk` replaces a data directory, and is also used if no storage was chosen. `snapshot_every` applies to a program with a replicated
    /// state, unless it has changed that setting.
    pub fn simulate(&mut self, disk: Storage, snapshot_every: Option<u64>) -> Simulated {
        let storage = match &self.parts.storage {
            _ if self.settings.kind == MemberKind::NonMember => StorageChoice::Durable,
            None => StorageChoice::Unset,
            Some(chosen) if chosen.has_files() => StorageChoice::Durable,
            Some(_) => StorageChoice::Memory,
        };
        if self.parts.storage.as_ref().is_none_or(Storage::is_dir) {
            self.parts.storage = Some(disk);
        }
        if let Some(entries) = snapshot_every
            && self.parts.state.is_some()
            && self.settings.snapshot_every == Settings::default().snapshot_every
        {
            self.settings.snapshot_every = entries;
        }
        // Nodes that have lost their logs may form a new cluster, whose entries have the same indexes.
        let is_traced = traced::wrap(&mut self.parts, storage != StorageChoice::Memory);
        Simulated { storage, is_traced }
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
