//! The nodes that have been removed from the raft group. Their directories may still hold entities, and they may return (rule D18).
//!
//! Gossip forgets them, so one row of the control shard has their names: a JSON array, oldest first.

use std::collections::BTreeSet;
use std::sync::Mutex;

use bytes::Bytes;
use funk::internal::lock;
use funk::{Cluster, NodeId};

use super::LogStore;
use crate::mutants::{Mutant, mutated};
use crate::store::StoreError;
use crate::store::control::{Control, Swap};

const KEY: Bytes = Bytes::from_static(b"\xff\x05");
/// Beyond this number the oldest names are dropped.
const MAX_NAMES: usize = 256;

/// The members that this node has seen, without those whose removal it has recorded.
#[derive(Default)]
pub(super) struct SeenMembers(Mutex<BTreeSet<NodeId>>);

impl LogStore {
    /// The members of the raft group, and the former ones that no operator has declared erased.
    pub(crate) async fn nodes_with_copy(
        &self,
        cluster: &Cluster,
    ) -> Result<Vec<NodeId>, StoreError> {
        let mut nodes = BTreeSet::from_iter(cluster.raft_members());
        if !mutated(Mutant::ErasureSkipsFormerMembers) {
            // In this order, because a name leaves the set only once the row has it.
            nodes.extend(lock(&self.0.seen_members.0).iter().cloned());
            self.barrier().await?;
            nodes.extend(self.former_members().await?.1);
        }
        Ok(Vec::from_iter(nodes))
    }

    /// Records the members that have been removed since the last call that succeeded. Every node does this. Cancel safe.
    pub(super) async fn record_former_members(&self, cluster: &Cluster) -> Result<(), StoreError> {
        let members = BTreeSet::from_iter(cluster.raft_members());
        let removed = {
            let mut seen = lock(&self.0.seen_members.0);
            seen.extend(members.iter().cloned());
            &*seen - &members
        };
        if !removed.is_empty() && !self.is_unused() {
            self.edit_former_members(|names| {
                let new = Vec::from_iter(removed.iter().filter(|node| !names.contains(node)));
                names.extend(new.into_iter().cloned());
                names.drain(..names.len().saturating_sub(MAX_NAMES));
            })
            .await?;
        }
        lock(&self.0.seen_members.0).retain(|node| !removed.contains(node));
        Ok(())
    }

    /// Returns whether the node was a former member.
    pub(crate) async fn forget_former_member(
        &self,
        cluster: &Cluster,
        node: &NodeId,
    ) -> Result<bool, StoreError> {
        self.record_former_members(cluster).await?;
        self.barrier().await?;
        self.edit_former_members(|names| names.retain(|name| name != node))
            .await
    }

    /// Returns whether `edit` has changed anything.
    async fn edit_former_members(
        &self,
        edit: impl Fn(&mut Vec<NodeId>),
    ) -> Result<bool, StoreError> {
        loop {
            let (old, found) = self.former_members().await?;
            let mut names = found.clone();
            edit(&mut names);
            if names == found {
                return Ok(false);
            }
            let new = serde_json::to_vec(&names).expect("names always encode");
            let swap = Swap {
                key: KEY,
                old,
                new: new.into(),
                rows: Vec::new(),
            };
            if self.swap(swap).await? {
                return Ok(true);
            }
        }
    }

    /// The row, and its names.
    async fn former_members(&self) -> Result<(Option<Bytes>, Vec<NodeId>), StoreError> {
        let mut rows = self.inspect(&[]).await?.rows.into_iter();
        let Some((_, row)) = rows.find(|(key, _)| *key == KEY) else {
            return Ok((None, Vec::new()));
        };
        let names = serde_json::from_slice(&row).map_err(|error| {
            StoreError::NotApplied(format!("the list of former members is corrupt: {error}"))
        })?;
        Ok((Some(row), names))
    }
}
