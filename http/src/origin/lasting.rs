//! Limits the forwarded requests that may last for any time: uploads and gRPC calls.
//!
//! Until its response begins, each takes one of the calls that a node may have open to another. Without a limit of their own,
//! one client's streams could take them all.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use funk::internal::lock;
use funk::limits::MAX_CALLS_TO_SERVICE;
use funk::time::Time;
use funk::{Cluster, NodeId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::message::outcome::Failure;

/// Most such requests to one owner.
const MAX_LASTING: usize = MAX_CALLS_TO_SERVICE / 4 * 3;
/// Further requests wait while the queue moves, as in a burst. They are rejected once it has stalled for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Lasting(Mutex<BTreeMap<NodeId, Arc<Queue>>>);

struct Queue {
    permits: Arc<Semaphore>,
    /// The [`Time`] at which a request was last admitted, or a hand-over was seen to delay them all.
    moved_at: AtomicU64,
}

impl Lasting {
    fn queue(&self, owner: &NodeId) -> Arc<Queue> {
        let mut owners = lock(&self.0);
        if !owners.contains_key(owner) {
            // Names come and go.
            owners.retain(|_, queue| queue.permits.available_permits() < MAX_LASTING);
            let (permits, moved_at) = (Arc::new(Semaphore::new(MAX_LASTING)), AtomicU64::new(0));
            owners.insert(owner.clone(), Arc::new(Queue { permits, moved_at }));
        }
        owners[owner].clone()
    }

    pub(crate) async fn admit(
        &self,
        cluster: &Cluster,
        owner: &NodeId,
    ) -> Result<OwnedSemaphorePermit, Failure> {
        let (queue, environment) = (self.queue(owner), cluster.environment());
        let mut permit = queue.permits.clone().try_acquire_owned().ok();
        let mut acquire = pin!(queue.permits.clone().acquire_owned());
        loop {
            let now = environment.now();
            if permit.is_some() || cluster.pending_map().is_some() {
                queue.moved_at.store(now.0, Ordering::Relaxed);
            }
            if let Some(permit) = permit {
                return Ok(permit);
            }
            if now.since(Time(queue.moved_at.load(Ordering::Relaxed))) >= STALL_TIMEOUT {
                return Err(rejection(owner));
            }
            let acquired = environment
                .timeout(STALL_TIMEOUT / 4, acquire.as_mut())
                .await;
            permit = acquired.map(|permit| permit.expect("the semaphore is never closed"));
        }
    }
}

pub(crate) fn rejection(owner: &NodeId) -> Failure {
    Failure::NotExecuted(format!(
        "{MAX_LASTING} uploads and gRPC calls are waiting for a response from {owner}; retry later, or through another node"
    ))
}
