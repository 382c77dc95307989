//! [`ClusterGate`], by which a transport keeps two clusters of one name apart (rule B4).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::mpsc;

use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{ClusterId, NodeId};
use crate::types::peer::Rival;
use crate::types::sync::lock;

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
    /// On a non-member, the cluster to whose nodes it keeps (rule M25). It is checked, but not sent.
    followed: Arc<Mutex<Option<ClusterId>>>,
    /// Whether the nodes of all clusters are refused while this node has none (rule B5).
    joins_no_cluster: bool,
    rank: Arc<AtomicU64>,
    refused: Option<mpsc::Sender<Rival>>,
}

/// A peer belongs to another cluster of the same name.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "node `{node}` belongs to another cluster of the same name (id {theirs}, not {ours}); stop the cluster that should \
     not run, and keep its data directories until you know that the other has all writes"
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
    pub(crate) fn new(joins_no_cluster: bool) -> (Self, mpsc::Receiver<Rival>) {
        let (refused, receiver) = mpsc::channel(REFUSED_QUEUE);
        let gate = Self {
            refused: Some(refused),
            joins_no_cluster,
            ..Self::default()
        };
        (gate, receiver)
    }

    /// The node's cluster, or `None` while it has not joined one.
    pub fn cluster(&self) -> Option<ClusterId> {
        *lock(&self.cluster)
    }

    pub(crate) fn set_cluster(&self, cluster: Option<ClusterId>) {
        *lock(&self.cluster) = cluster;
    }

    pub(crate) fn set_followed(&self, cluster: Option<ClusterId>) {
        *lock(&self.followed) = cluster;
    }

    /// A number to send with the cluster id, for the peer's [`check_ranked`](Self::check_ranked).
    pub fn rank(&self) -> u64 {
        self.rank.load(Ordering::Relaxed)
    }

    pub(crate) fn set_rank(&self, rank: u64) {
        self.rank.store(rank, Ordering::Relaxed);
    }

    /// Checks the cluster id that the node `peer` has sent, if it has sent one.
    ///
    /// # Errors
    ///
    /// If both nodes belong to clusters, and these differ. Refuse the peer then; this node has been notified.
    pub fn check(&self, peer: &NodeId, theirs: Option<ClusterId>) -> Result<(), ForeignCluster> {
        self.check_ranked(peer, theirs, 0)
    }

    /// Like [`check`](Self::check), with the peer's [`rank`](Self::rank), or 0 if it has sent none. The ranks decide which of
    /// two clusters stays ready (rule B4b).
    ///
    /// # Errors
    ///
    /// Those of `check`.
    pub fn check_ranked(
        &self,
        peer: &NodeId,
        theirs: Option<ClusterId>,
        rank: u64,
    ) -> Result<(), ForeignCluster> {
        let Some(theirs) = theirs else {
            return Ok(());
        };
        let followed = *lock(&self.followed);
        let none = self.joins_no_cluster && !mutated(Mutant::StrangerJoins);
        let Some(ours) = self.cluster().or(followed).or(none.then_some(ClusterId(0))) else {
            return Ok(());
        };
        if ours == theirs || mutated(Mutant::NamesBeforeClusters) {
            return Ok(());
        }
        if let Some(refused) = &self.refused {
            let _ = refused.try_send(Rival {
                node: peer.clone(),
                cluster: theirs,
                rank,
            });
        }
        Err(ForeignCluster {
            node: peer.clone(),
            theirs,
            ours,
        })
    }
}
