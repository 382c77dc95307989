//! Waits until this node leads, or owns a shard.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::cluster::Cluster;
use super::guard::ShardGuard;
use crate::node::Node;
use crate::types::events::Role;
use crate::types::ids::{ShardId, Term};

/// A lease that was renewed just before it expired wakes no task, so a waiting task also looks this often.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// One term in which this node leads. See [`Cluster::wait_for_leadership`].
///
/// It is no lease: a leader that is paused or cut off learns late that another node leads. So give an outside store the
/// [term](Self::term) as its fencing token.
pub struct Leadership {
    node: Arc<Node>,
    term: Term,
}

impl fmt::Debug for Leadership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Leadership(term {})", self.term)
    }
}

impl Leadership {
    /// The term. Each later leader of this cluster has a higher one.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Runs a future for as long as this leadership lasts. Returns `None` if it ends first, and drops the future then.
    ///
    /// # Cancel safety
    ///
    /// As cancel safe as `future`.
    pub async fn run<F: Future>(&self, future: F) -> Option<F::Output> {
        let has_ended = || (led_term(&self.node) != Some(self.term)).then_some(());
        tokio::select! {
            biased;
            _ = wait_for(&self.node, has_ended) => None,
            output = future => Some(output),
        }
    }
}

impl Cluster {
    /// Waits until this node leads. Returns `None` once the node has stopped.
    ///
    /// ```
    /// # async fn sweep() {}
    /// # async fn lead(cluster: funk::Cluster) {
    /// while let Some(leadership) = cluster.wait_for_leadership().await {
    ///     leadership.run(async { loop { sweep().await } }).await;
    /// }
    /// # }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the future only waits.
    #[doc(alias("elected", "campaign", "singleton"))]
    pub async fn wait_for_leadership(&self) -> Option<Leadership> {
        let node = self.node();
        let term = wait_for(node, || led_term(node)).await?;
        let node = node.clone();
        Some(Leadership { node, term })
    }

    /// Waits until this node serves the shard, and returns a [guard](Self::guard). Returns `None` once the node has stopped, or if the
    /// cluster has no such shard.
    ///
    /// A hand-over waits for the guard. So drop it when [`draining`](ShardGuard::draining) completes, and then wait again.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the future only waits.
    pub async fn wait_for_shard(&self, shard: ShardId) -> Option<ShardGuard> {
        let node = self.node();
        let look = || match self.shard_map().shards() {
            0 => None,
            shards if shard.0 >= shards => Some(None),
            _ => self.guard(shard).map(Some),
        };
        loop {
            let waited = wait_for(node, look);
            if let Some(found) = node.environment.timeout(LEASE_POLL_INTERVAL, waited).await {
                return found.flatten();
            }
        }
    }
}

fn led_term(node: &Node) -> Option<Term> {
    let status = node.status.load();
    (status.role == Role::Leader).then_some(status.term)
}

/// Calls `look` after each change of the node, until it finds something. Returns `None` once the node has stopped.
async fn wait_for<T>(node: &Node, look: impl Fn() -> Option<T>) -> Option<T> {
    let mut changes = node.changes.subscribe();
    while !node.is_stopped() {
        if let Some(found) = look() {
            return Some(found);
        }
        changes.changed().await.ok()?;
    }
    None
}
