//! Waits until this node leads, or owns a shard.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use funk_history::trace::{Activity, Handler, Source, Stage, Trace};

use super::cluster::Cluster;
use super::guard::ShardGuard;
use crate::node::{Node, leadership};
use crate::types::events::Role;
use crate::types::ids::{Epoch, ShardId, Term};

/// A lease that was renewed just before it expired wakes no task, so a waiting task also looks this often.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// One term in which this node leads. See [`Cluster::wait_for_leadership`].
///
/// It is no lease: a leader that is paused or cut off learns late that another node leads. So give an outside store its
/// [fencing token](Self::epoch).
pub struct Leadership {
    node: Arc<Node>,
    term: Term,
    epoch: Epoch,
}

impl fmt::Debug for Leadership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Leadership(term {})", self.term)
    }
}

impl Leadership {
    /// The fencing token. Each later leader has a higher one, also in a cluster that is formed anew or recovered.
    #[doc(alias = "token")]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The term of raft. It begins again in a new cluster, so it is no fencing token.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Runs a future for as long as this leadership lasts. Returns `None` if it ends first, and drops the future then.
    ///
    /// What the future [proposes](Cluster::propose) is applied before the next leader's task begins, or never. That excludes the tasks
    /// that it spawns, which also outlive it.
    ///
    /// # Cancel safety
    ///
    /// As cancel safe as `future`.
    pub async fn run<F: Future>(&self, future: F) -> Option<F::Output> {
        let trace = Trace::begin(|| Activity {
            detail: format!("with token {}", self.epoch),
            ..Handler::new(Source::Task, "leader", "").on(b"", 1)
        });
        let task = trace.scope(leadership::scope(&self.node, self.term, future));
        let output = during(&self.node, self.term, task).await;
        if output.is_some() {
            trace.note(|| Stage::Ended("ends".to_owned()));
        }
        output
    }
}

impl Cluster {
    /// Waits until this node leads, and its [`ReplicatedState`](crate::ReplicatedState) has all entries of earlier terms. Returns `None`
    /// once the node has stopped.
    ///
    /// It returns the same term again only after a second. So this loop repeats work that ends, as after an error, and does not spin:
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
    /// Cancel safe.
    #[doc(alias("elected", "campaign", "singleton"))]
    pub async fn wait_for_leadership(&self) -> Option<Leadership> {
        let node = self.node();
        // Tasks that have waited for an election all begin at once.
        let mut has_led = led_term(node);
        loop {
            let term = wait_for(node, || led_term(node)).await?;
            let is_repeat = has_led.take() == Some(term);
            let opened = node.environment.scope(async {
                if is_repeat {
                    leadership::pace(node, term).await;
                }
                let base = wait_for(node, || node.routes.load().epoch_base).await?;
                Some(leadership::open(node, term, base).await)
            });
            if let Some(epoch) = during(node, term, Box::pin(opened)).await.flatten() {
                let node = node.clone();
                return Some(Leadership { node, term, epoch });
            }
        }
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

/// Runs a future for as long as this node leads the term.
async fn during<F: Future>(node: &Node, term: Term, future: F) -> Option<F::Output> {
    let has_ended = || (led_term(node) != Some(term)).then_some(());
    tokio::select! {
        biased;
        _ = wait_for(node, has_ended) => None,
        output = future => Some(output),
    }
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
