//! The cluster id that incoming raft messages must carry, and that outgoing ones do.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use super::log_record::Origin;
use super::log_store::Stores;
use crate::types::ids::ClusterId;
use crate::types::sync::lock;

/// One per raft member. Clones share it.
///
/// The engine chooses the cluster, and may change it until a leader is followed. The first message that may add an entry to the log
/// also writes the cluster to the store.
#[derive(Clone)]
pub(super) struct AcceptedCluster {
    accepted: Arc<Mutex<Accepted>>,
    stores: Stores,
}

#[derive(Default)]
struct Accepted {
    cluster: Option<ClusterId>,
    fixed: bool,
    /// The vote names a leader of this cluster. Not stored: a node that restarts with an empty log takes a new store.
    is_followed: bool,
}

impl AcceptedCluster {
    pub(super) fn new(stores: Stores) -> Self {
        let origin = stores.origin();
        let accepted = Accepted {
            cluster: origin.map(|origin| origin.cluster),
            fixed: origin.is_some(),
            is_followed: false,
        };
        Self {
            accepted: Arc::new(Mutex::new(accepted)),
            stores,
        }
    }

    fn accepted(&self) -> MutexGuard<'_, Accepted> {
        lock(&self.accepted)
    }

    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.accepted().cluster
    }

    /// Accepts messages from `cluster` only. Returns `false` if the store already belongs to another cluster.
    pub(super) fn accept(&self, cluster: ClusterId) -> bool {
        let mut accepted = self.accepted();
        if accepted.fixed || accepted.is_followed {
            return accepted.cluster == Some(cluster);
        }
        accepted.cluster = Some(cluster);
        true
    }

    /// Notes that a leader of `cluster` is about to be followed. Returns `false` if that is not the accepted cluster.
    pub(super) fn follow(&self, cluster: ClusterId) -> bool {
        let mut accepted = self.accepted();
        let is_accepted = accepted.cluster == Some(cluster);
        accepted.is_followed |= is_accepted;
        is_accepted
    }

    /// Binds the log to `cluster` before it gets entries. Returns `false` if that is not the accepted cluster.
    pub(super) fn fix(&self, cluster: ClusterId, own: bool) -> io::Result<bool> {
        let mut accepted = self.accepted();
        if accepted.cluster != Some(cluster) {
            return Ok(false);
        }
        if !accepted.fixed {
            self.stores.save_origin(Origin { cluster, own })?;
            accepted.fixed = true;
        }
        Ok(true)
    }
}
