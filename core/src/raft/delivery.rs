//! Sends the bulk of a snapshot in a task of its own, which outlasts openraft's attempts (rule R8).
//!
//! Openraft cancels an attempt whenever the leader has lacked a quorum for an election timeout. The receiver may be the voter that the
//! quorum lacks, so its transfer must continue.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tokio::sync::Semaphore;
use tokio::task::AbortHandle;

use crate::runtime::Environment;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::RaftId;
use crate::types::sync::lock;

/// The latest delivery to each member. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Deliveries(Arc<Mutex<BTreeMap<RaftId, Delivery>>>);

struct Delivery {
    /// Has one permit, which the task holds.
    turn: Arc<Semaphore>,
    task: Option<AbortHandle>,
}

impl Default for Delivery {
    fn default() -> Self {
        Self {
            turn: Arc::new(Semaphore::new(1)),
            task: None,
        }
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        self.task.iter().for_each(AbortHandle::abort);
    }
}

impl Deliveries {
    /// Waits for the end of an earlier delivery to this member, and then runs `send`. That continues if this future is dropped.
    ///
    /// Returns `None` if it was aborted.
    pub(super) async fn run<F>(&self, to: &RaftId, send: F) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        if mutated(Mutant::TransferEndsWithQuorum) {
            return Some(send.await);
        }
        let turn = lock(&self.0).entry(to.clone()).or_default().turn.clone();
        let permit = turn.acquire_owned().await.ok()?;
        let task = Environment::current().spawn(async move {
            let _permit = permit;
            send.await
        });
        lock(&self.0).entry(to.clone()).or_default().task = Some(task.abort_handle());
        task.await.ok()
    }

    /// Aborts the deliveries to all other members.
    pub(super) fn retain(&self, is_wanted: impl Fn(&RaftId) -> bool) {
        lock(&self.0).retain(|member, _| is_wanted(member));
    }
}
