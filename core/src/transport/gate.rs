//! [`ClusterGate`], by which a transport keeps two clusters of one name apart (rule B4).

use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::mpsc;

use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{ClusterId, NodeId};

/// Capacity of the queue of refused peers for the node. Overflow is dropped: those peers dial again.
const REFUSED_QUEUE: usize = 64;

/// The id of the cluster that a node belongs to, and the check of its peers' ids. Cheap to clone.
///
/// A transport sends [`cluster`](Self::cluster) in each handshake, and calls [`check`](Self::check) with the id of each
/// authenticated node *before* it compares incarnations of that name. Both sides of a refused connection should do so: that
/// is how a cluster learns that a recovered one has replaced it. The default gate belongs to no cluster and admits every peer.
#[derive(Clone, Debug, Default)]
pub struct ClusterGate {
    cluster: Arc<Mutex<Option<ClusterId>>>,
    refused: Option<mpsc::Sender<(NodeId, ClusterId)>>,
}

/// A peer belongs to another cluster of the same name.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "node `{node}` belongs to another cluster of the same name (id {theirs}, not {ours}); stop the nodes of one of them, and \
     start them with empty data directories"
)]
#[non_exhaustive]
pub struct ForeignCluster {
    /// The peer.
    pub node: NodeId,
    /// Its cluster.
    pub theirs: ClusterId,
    /// This node's cluster.
    pub ours: ClusterId,
}

impl ClusterGate {
    /// A gate, and the peers that it refuses.
    pub(crate) fn new() -> (Self, mpsc::Receiver<(NodeId, ClusterId)>) {
        let (refused, receiver) = mpsc::channel(REFUSED_QUEUE);
        let gate = Self {
            cluster: Arc::default(),
            refused: Some(refused),
        };
        (gate, receiver)
    }

    /// The node's cluster, or `None` while it has not joined one.
    pub fn cluster(&self) -> Option<ClusterId> {
        *self.cluster.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_cluster(&self, cluster: Option<ClusterId>) {
        *self.cluster.lock().unwrap_or_else(PoisonError::into_inner) = cluster;
    }

    /// Checks the cluster id that the node `peer` has sent, if it has sent one.
    ///
    /// # Errors
    ///
    /// If both nodes belong to clusters, and these differ. Refuse the peer then; this node has been notified.
    pub fn check(&self, peer: &NodeId, theirs: Option<ClusterId>) -> Result<(), ForeignCluster> {
        let (Some(ours), Some(theirs)) = (self.cluster(), theirs) else {
            return Ok(());
        };
        if ours == theirs || mutated(Mutant::NamesBeforeClusters) {
            return Ok(());
        }
        if let Some(refused) = &self.refused {
            let _ = refused.try_send((peer.clone(), theirs));
        }
        Err(ForeignCluster {
            node: peer.clone(),
            theirs,
            ours,
        })
    }
}
