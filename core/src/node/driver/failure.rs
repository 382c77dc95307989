//! Runs the driver and cleans up after it. After any error or panic, the node stops visibly and releases its store and its
//! port.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;

use super::{Driver, Sources};
use crate::node::{Ending, Node, Status, saving};
use crate::types::events::NodeState;
use crate::types::ids::NodeId;

/// How long each step of the cleanup may take after a panic. It may wait for the task that is gone.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

impl Driver {
    pub(super) async fn run(mut self, mut sources: Sources) {
        let node = self.node.clone();
        let mut was_leaving = false;
        let life = async {
            self.serve(&mut sources).await;
            was_leaving = self.engine.is_leaving();
            self.stop().await
        };
        let ended = contain(&node, life).await;
        if ended.is_none() {
            // The engine's state is unknown, so it gets no more input.
            node.stopped.store(true, Ordering::Release);
            node.lease.revoke();
            node.status.store(Arc::new(Status {
                state: NodeState::Stopping,
                ..Status::clone(&node.status.load())
            }));
            contain(&node, async { log_failure(&node) }).await;
        }
        clean_up(&node, self.jobs.shutdown()).await;
        if let Some(raft) = &self.raft {
            if ended.is_some()
                && node.failure.get().is_some()
                && let Some(dir) = raft.lost_directory().await
            {
                // A script that stops a node and deletes its directory at once must not get that directory back.
                let place = Some(dir).filter(|_| !was_leaving);
                contain(&node, saving::rescue(&node, place)).await;
            }
            clean_up(&node, raft.stop()).await;
            clean_up(&node, raft.close_store()).await;
        }
        if clean_up(&node, async { node.transport.close().await })
            .await
            .is_none()
        {
            contain(&node, async { node.transport.abort() }).await;
        }
        self.finish(ended.unwrap_or(Ending::Stopped));
    }

    /// Whether the node has no cluster yet, and must not join one (rule B5).
    pub(super) fn is_stranger(&self) -> bool {
        self.engine.config().settings.joins_no_cluster
            && self.engine.established_cluster().is_none()
    }

    pub(super) fn stop_as_stranger(&self, member: &NodeId) {
        let addr = self.node.transport.local_addr();
        self.node.supervisor.fail(format!(
            "{member} belongs to a cluster that expects one of its nodes at {addr}, and this node is new. To join that cluster, add \
             --join with the address of one of its nodes. To run a separate service, choose another address with --listen"
        ));
    }

    /// Whether the node must stop: its store failed, an entry cannot be applied, or an essential task panicked.
    pub(super) fn has_failed(&self) -> bool {
        let of_raft = || self.raft.as_ref()?.handle.failure().borrow().clone();
        let Some(reason) = self.node.supervisor.failure().cloned().or_else(of_raft) else {
            return false;
        };
        self.node.failure.get_or_init(|| reason);
        log_failure(&self.node);
        true
    }
}

fn log_failure(node: &Node) {
    if let Some(reason) = node.failure.get() {
        tracing::error!(node = %node.instance, %reason, "the node stops because of an error");
    }
}

/// Runs a step of the driver. If it panics, records that as the node's failure and returns `None`.
async fn contain<T>(node: &Node, step: impl Future<Output = T>) -> Option<T> {
    if node.environment.is_simulated() {
        // The simulation reports the panic.
        return Some(step.await);
    }
    let panic = match AssertUnwindSafe(step).catch_unwind().await {
        Ok(output) => return Some(output),
        Err(panic) => panic,
    };
    node.supervisor.panicked("the node's driver", &*panic);
    drop(panic);
    if let Some(reason) = node.supervisor.failure() {
        node.failure.get_or_init(|| reason.clone());
    }
    None
}

/// Runs a step of the cleanup. `None` if it panicked or timed out.
async fn clean_up(node: &Node, step: impl Future<Output = ()>) -> Option<()> {
    let step = contain(node, step);
    match node.supervisor.failure() {
        Some(_) => node.environment.timeout(CLEANUP_TIMEOUT, step).await?,
        None => step.await,
    }
}
