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

/// How long each step of the cleanup may take after a panic. It may wait for the task that is gone.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

impl Driver {
    pub(super) async fn run(mut self, mut sources: Sources) {
        let node = self.node.clone();
        let life = async {
            self.serve(&mut sources).await;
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
            if ended.is_some() && node.failure.get().is_some() && raft.has_lost_directory().await {
                contain(&node, rescue(&node)).await;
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

/// Saves what the node still has in memory and in its open files. It may be the last copy, if other directories were deleted too.
async fn rescue(node: &Node) {
    match saving::save_to_new_directory(node).await {
        Ok(dir) => tracing::error!(
            node = %node.instance,
            "the data directory is gone, so the node has saved its log and state in {}; move that to the place of the data directory \
             before you start the node again",
            dir.display()
        ),
        Err(error) => {
            tracing::error!(node = %node.instance, error, "the data directory is gone, and the node's log and state could not be saved")
        }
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
