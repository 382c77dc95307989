//! The local side of a hand-over: drains guards, runs the `release` and `acquire` hooks, and reports to the engine.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use crate::api::handle::Cluster;
use crate::api::service::OwnedShard;
use crate::engine::Input;
use crate::node::Node;
use crate::node::moves::{Arrivals, deliver};
use crate::node::releasing::{self, Generations};
use crate::node::unacquired::Failure;
use crate::telemetry::map_history::Phase;
use crate::transport::BoxFuture;
use crate::types::ids::{Epoch, ShardId};
use crate::types::time::Time;

/// Maximum consecutive runs of an `acquire` hook that keeps failing for only some of its shards.
const MAX_ACQUIRE_ATTEMPTS: u32 = 8;

/// The outcome of a batch of hooks.
pub(super) enum HookOutcome {
    /// All `acquire` hooks have run. `failed` lists the shards that were not acquired.
    Acquired {
        shards: Vec<(ShardId, Epoch)>,
        failed: BTreeSet<ShardId>,
    },
    /// All `release` hooks have run.
    Released { shards: Vec<(ShardId, Epoch)> },
}

/// A shard's stage in its life cycle on this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Acquiring,
    /// Closed while `acquire` is running. It is released when that returns.
    ClosedWhileAcquiring,
    /// `acquire` has succeeded.
    Held,
    /// Closed, and guards may be in flight. Holds when it was closed, and when the library's futures on it are cancelled.
    Draining(Time, Time),
    /// Still draining after the cancellation. Holds when it was closed.
    Overdue(Time),
    Releasing,
}

/// Tracks all shards that are being acquired, held or released.
pub(super) struct Hooks {
    stages: BTreeMap<ShardId, (Epoch, Stage)>,
    /// Invariant: the shards in [`Stage::Draining`], by deadline. An index, because there may be a million shards and the
    /// driver needs the next deadline after every event.
    deadlines: BTreeSet<(Time, ShardId)>,
    to_acquire: Vec<(ShardId, Epoch)>,
    to_release: Vec<(ShardId, Epoch)>,
    /// Those of the closed shards whose `release` has not begun.
    generations: Generations,
    /// Results to report to the engine.
    drained: Vec<(ShardId, Epoch)>,
    acquired: Vec<(ShardId, Epoch)>,
    failed: Vec<(ShardId, Epoch)>,
    acquire_timeout: Duration,
    /// Until when the state of the shards that were closed last may be sent.
    transfer_deadline: Time,
}

impl Hooks {
    pub(super) fn new(acquire_timeout: Duration) -> Self {
        Self {
            stages: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            to_acquire: Vec::new(),
            to_release: Vec::new(),
            generations: Generations::new(),
            drained: Vec::new(),
            acquired: Vec::new(),
            failed: Vec::new(),
            acquire_timeout,
            transfer_deadline: Time::default(),
        }
    }

    /// Queues the shards for their `acquire` hooks.
    pub(super) fn acquire(&mut self, shards: Vec<(ShardId, Epoch)>) {
        for &(shard, epoch) in &shards {
            let before = self.stages.insert(shard, (epoch, Stage::Acquiring));
            debug_assert!(
                before.is_none(),
                "shard {shard} is {before:?} and acquired again"
            );
        }
        self.to_acquire.extend(shards);
    }

    /// Checks that shards which are now served were acquired.
    pub(super) fn opened(&mut self, shards: &[(ShardId, Epoch)]) {
        for (shard, _) in shards {
            debug_assert!(
                matches!(self.stages.get(shard), Some((_, Stage::Held))),
                "shard {shard} is opened without being held"
            );
        }
    }

    /// Closes the shards and starts to drain them. Requests that still run at `deadline` are cancelled.
    pub(super) fn close(&mut self, node: &Node, shards: Vec<(ShardId, Epoch)>, deadline: Time) {
        let (table, now) = (node.table.load_full(), node.environment.now());
        // Late enough for a shard whose requests had to be cancelled, and before the leader gives the drain up.
        self.transfer_deadline = deadline + deadline.since(now) / 5;
        for (shard, epoch) in shards {
            match self.stages.get_mut(&shard) {
                Some((_, stage @ Stage::Acquiring)) => *stage = Stage::ClosedWhileAcquiring,
                Some((_, stage @ Stage::Held)) => {
                    *stage = Stage::Draining(now, deadline);
                    self.deadlines.insert((deadline, shard));
                    let (owned, generation) =
                        (OwnedShard { shard, epoch }, node.lease.generation());
                    self.generations.insert(owned, generation);
                    table.close(shard);
                }
                // `acquire` has failed and awaits a retry, so there is nothing to release.
                None => {
                    node.unacquired.forget(&BTreeSet::from([shard]));
                    self.drained.push((shard, epoch));
                }
                Some((_, stage)) => {
                    debug_assert!(false, "shard {shard} is {stage:?} and closed again")
                }
            }
        }
    }

    /// Moves every later drain deadline forward to `deadline`.
    pub(super) fn shorten_drains(&mut self, deadline: Time) {
        for (_, shard) in self.deadlines.split_off(&(deadline, ShardId(0))) {
            if let Some((_, Stage::Draining(_, until))) = self.stages.get_mut(&shard) {
                *until = deadline;
            }
            self.deadlines.insert((deadline, shard));
        }
    }

    /// The number of shards that are being acquired, held or released.
    pub(super) fn held(&self) -> usize {
        self.stages.len()
    }

    /// Handles the serving table's notice that a closed shard may have drained.
    pub(super) fn on_drained(&mut self, node: &Node, shard: ShardId) {
        if let Some((epoch, stage)) = self.stages.get_mut(&shard)
            && let Stage::Draining(since, _) | Stage::Overdue(since) = *stage
            && node.table.load().is_drained(shard)
        {
            if let Stage::Draining(_, deadline) = *stage {
                self.deadlines.remove(&(deadline, shard));
            }
            let took = node.environment.now().since(since);
            node.record_phase(Phase::Drain, took);
            *stage = Stage::Releasing;
            self.to_release.push((shard, *epoch));
        }
    }

    /// Cancels the library's futures on shards whose drain deadline has passed.
    pub(super) fn handle_timeout(&mut self, node: &Node) {
        let now = node.environment.now();
        let table = node.table.load_full();
        let mut cancelled = Vec::new();
        while let Some(&(deadline, shard)) = self.deadlines.first()
            && deadline <= now
        {
            self.deadlines.pop_first();
            let Some((_, stage)) = self.stages.get_mut(&shard) else {
                continue;
            };
            let Stage::Draining(since, _) = *stage else {
                continue;
            };
            node.counters.add("drains forced");
            *stage = Stage::Overdue(since);
            table.cancel(shard);
            cancelled.push(shard);
        }
        if let Some(shard) = cancelled.first() {
            tracing::warn!(
                node = %node.instance, %shard, shards = cancelled.len(),
                "cancelling requests that delay the hand-over of a shard"
            );
            node.notify_change();
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Handles the outcome of a batch of hooks.
    pub(super) fn ended(&mut self, node: &Node, ended: HookOutcome) {
        match ended {
            HookOutcome::Acquired { shards, failed } => {
                for (shard, epoch) in shards {
                    self.acquired(node, shard, epoch, !failed.contains(&shard));
                }
            }
            HookOutcome::Released { shards } => {
                for (shard, _) in &shards {
                    self.stages.remove(shard);
                }
                self.drained.extend(shards);
            }
        }
    }

    fn acquired(&mut self, node: &Node, shard: ShardId, epoch: Epoch, ok: bool) {
        let Some((_, stage)) = self.stages.get_mut(&shard) else {
            return;
        };
        let is_closed = *stage == Stage::ClosedWhileAcquiring;
        match (ok, is_closed) {
            (true, false) => {
                *stage = Stage::Held;
                self.acquired.push((shard, epoch));
            }
            (true, true) => {
                *stage = Stage::Releasing;
                self.to_release.push((shard, epoch));
            }
            (false, true) => {
                node.unacquired.forget(&BTreeSet::from([shard]));
                self.stages.remove(&shard);
                self.drained.push((shard, epoch));
            }
            (false, false) => {
                self.stages.remove(&shard);
                self.failed.push((shard, epoch));
            }
        }
    }

    /// The next result to report to the engine.
    pub(super) fn poll_input(&mut self) -> Option<Input> {
        if !self.drained.is_empty() {
            return Some(Input::Drained(std::mem::take(&mut self.drained)));
        }
        if self.acquired.is_empty() && self.failed.is_empty() {
            return None;
        }
        Some(Input::Acquired {
            shards: std::mem::take(&mut self.acquired),
            failed: std::mem::take(&mut self.failed),
        })
    }

    /// The next batch of hooks to run. Releases come first, since other nodes wait for those shards.
    ///
    /// `lease` is the current lease duration, or `None` if no state is to be transferred.
    pub(super) fn poll_job(
        &mut self,
        node: &Arc<Node>,
        lease: Option<Duration>,
    ) -> Option<BoxFuture<'static, HookOutcome>> {
        if !self.to_release.is_empty() {
            let shards = std::mem::take(&mut self.to_release);
            let (node, deadline) = (node.clone(), self.transfer_deadline);
            let closed = owned(&shards).into_iter();
            let generations = closed.filter_map(|owned| self.generations.remove_entry(&owned));
            let generations = generations.collect();
            return Some(Box::pin(async move {
                if let Some(lease) = lease {
                    deliver::send(&node, &shards, deadline, lease).await;
                }
                releasing::scope(node.clone(), generations, release(node, shards)).await
            }));
        }
        if !self.to_acquire.is_empty() {
            let shards = std::mem::take(&mut self.to_acquire);
            return Some(Box::pin(acquire(
                node.clone(),
                shards,
                self.acquire_timeout,
            )));
        }
        None
    }
}

fn owned(shards: &[(ShardId, Epoch)]) -> Vec<OwnedShard> {
    let owned = |&(shard, epoch): &(ShardId, Epoch)| OwnedShard { shard, epoch };
    shards.iter().map(owned).collect()
}

async fn release(node: Arc<Node>, shards: Vec<(ShardId, Epoch)>) -> HookOutcome {
    let started_at = node.environment.now();
    for (name, service) in &node.services {
        let hook = service
            .clone()
            .release(Cluster::for_service(&node), owned(&shards));
        let outcome = AssertUnwindSafe(hook)
            .catch_unwind()
            .await
            .map_err(|_| "it panicked");
        node.report_hook(name, "release", outcome);
        if outcome.is_err() {
            node.counters.add("release hooks failed");
            tracing::error!(node = %node.instance, service = %name, "a release hook panicked");
        }
    }
    let took = node.environment.now().since(started_at);
    node.record_phase(Phase::Release, took);
    HookOutcome::Released { shards }
}

async fn acquire(node: Arc<Node>, shards: Vec<(ShardId, Epoch)>, timeout: Duration) -> HookOutcome {
    let started_at = node.environment.now();
    let mut ready = owned(&shards);
    let arrivals = node.moves.arrivals(&node, &ready).await;
    for name in node.services.keys() {
        ready = make_ready(&node, name, ready, &arrivals, timeout).await;
    }
    let ready: BTreeSet<ShardId> = ready.iter().map(|owned| owned.shard).collect();
    node.moves.acquired(&ready);
    node.unacquired.forget(&ready);
    let failed = shards.iter().map(|(shard, _)| *shard);
    let failed = failed.filter(|shard| !ready.contains(shard)).collect();
    let took = node.environment.now().since(started_at);
    node.record_phase(Phase::Acquire, took);
    HookOutcome::Acquired { shards, failed }
}

/// Runs one service's `acquire` hook, and returns the shards that it acquired.
///
/// Only `Ok` counts as success: after an error, the hook may not have reached the shards that the error does not name. So it
/// runs again for those.
async fn make_ready(
    node: &Arc<Node>,
    service: &str,
    mut shards: Vec<OwnedShard>,
    arrivals: &Arrivals,
    timeout: Duration,
) -> Vec<OwnedShard> {
    for attempt in 1.. {
        if shards.is_empty() {
            break;
        }
        let hook = node.services[service].clone();
        let gained = shards.iter().map(|&owned| arrivals.gained(service, owned));
        let hook = hook.acquire(Cluster::for_service(node), gained.collect());
        let hook = AssertUnwindSafe(hook).catch_unwind();
        let (named, reason) = match node.environment.timeout(timeout, hook).await {
            Some(Ok(Ok(()))) => break,
            Some(Ok(Err(error))) => (error.shards, Failure::Returned(error.reason)),
            Some(Err(_)) => (Vec::new(), Failure::Aborted("it panicked".to_owned())),
            None => (
                Vec::new(),
                Failure::Aborted(format!("it took longer than {timeout:?}")),
            ),
        };
        let named: BTreeSet<ShardId> = named.into_iter().collect();
        let (mut failed, mut left): (Vec<_>, Vec<_>) = shards
            .into_iter()
            .partition(|owned| named.contains(&owned.shard));
        if failed.is_empty() || attempt == MAX_ACQUIRE_ATTEMPTS {
            failed.append(&mut left);
        }
        tracing::debug!(node = %node.instance, %service, ?reason, shards = failed.len(), "an acquire hook failed");
        let failed = failed.iter().map(|owned| owned.shard);
        node.unacquired.record(failed, service, &reason);
        shards = left;
    }
    shards
}
