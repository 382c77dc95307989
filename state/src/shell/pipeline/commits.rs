//! The task that commits the batches of all shards, and sends those again that have failed (rule E5a).

use std::sync::Arc;

use funk::ShardId;
use funk::internal::lock;
use tokio::sync::mpsc::UnboundedReceiver;

use super::{BACKOFF, Pipeline, SHARDS_PER_REQUEST, fill};
use crate::engine::resend::{Next, Resend};
use crate::engine::schedule::Input;
use crate::engine::{Committed, Shard};
use crate::mutants::{Mutant, mutated};
use crate::shell::gateway::each;
use crate::shell::shards::SharedShard;
use crate::store::{Batch, Fence, StoreError};
use crate::types::limits::MAX_COMMIT_BYTES;

/// The batches of one request to the store. Invariant: both lists have the same length.
#[derive(Default)]
struct Commit {
    batches: Vec<Batch>,
    senders: Vec<(Arc<SharedShard>, Resend)>,
}

impl Commit {
    /// Adds the next batch of each shard. Leaves the shards in the list whose batch does not fit.
    fn add(&mut self, ready: &mut Vec<Arc<SharedShard>>, pipeline: &Pipeline) {
        let (writes, earlier) = (
            self.batches.iter().flat_map(Batch::writes),
            self.batches.len(),
        );
        let used = writes.map(|(_, change)| change.bytes()).sum();
        let mut capacity = MAX_COMMIT_BYTES.saturating_sub(used);
        for shard in std::mem::take(ready) {
            match shard.step(|shard| {
                (
                    pipeline.take_stamped(shard, &mut capacity),
                    shard.has_batch(),
                )
            }) {
                (Some(batch), _) => {
                    self.batches.push(batch);
                    self.senders.push((shard, Resend::default()));
                }
                (None, true) => ready.push(shard),
                (None, false) => {}
            }
        }
        // Afterwards, so that a shard that was reset in between does not have two batches.
        if earlier > 0 {
            self.retain(|batch, shard, _| shard.step(|shard| shard.is_in_flight(batch.fence)));
        }
    }

    /// Visits the batches in order.
    fn retain(&mut self, mut keeps: impl FnMut(&Batch, &Arc<SharedShard>, &mut Resend) -> bool) {
        let Self { batches, senders } = std::mem::take(self);
        debug_assert_eq!(batches.len(), senders.len());
        for (batch, (shard, mut resend)) in batches.into_iter().zip(senders) {
            if keeps(&batch, &shard, &mut resend) {
                self.batches.push(batch);
                self.senders.push((shard, resend));
            }
        }
    }
}

impl Pipeline {
    /// One commit is in flight at a time. A second would halve the batches, and each has a fixed cost in the store.
    pub(crate) async fn commit_batches(
        self: Arc<Self>,
        mut queue: UnboundedReceiver<Arc<SharedShard>>,
    ) {
        let mut ready = fill(Vec::new(), &mut queue, SHARDS_PER_REQUEST).await;
        self.custody.await_timeline().await;
        loop {
            ready = fill(ready, &mut queue, SHARDS_PER_REQUEST).await;
            // Until each shard knows the outcome of its batch, or needs a claim (rule O4).
            let _committing = self.custody.committing.lock().await;
            let (mut commit, mut backoff) = (Commit::default(), BACKOFF.first);
            commit.add(&mut ready, &self);
            while !commit.batches.is_empty() {
                let outcomes = self.send_commit(&mut commit).await;
                self.report_outcomes(&mut commit, outcomes);
                if commit.batches.is_empty() {
                    break;
                }
                self.node.environment().sleep(backoff).await;
                backoff = BACKOFF.after(backoff);
                if !queue.is_empty() {
                    let limit = SHARDS_PER_REQUEST - commit.batches.len();
                    ready = fill(ready, &mut queue, limit).await;
                }
                commit.add(&mut ready, &self);
            }
        }
    }

    /// Reads the feed's setting after the batch exists, so it is at least the one that the shard's claim has found (rule H4).
    fn take_stamped(&self, shard: &mut Shard, capacity: &mut usize) -> Option<Batch> {
        let mut batch = shard.take_batch(capacity)?;
        if self.custody.is_recording() {
            shard.stamp(&mut batch, self.node.now_ms());
        }
        Some(batch)
    }

    /// Keeps the batches that are to be sent again.
    fn report_outcomes(&self, commit: &mut Commit, outcomes: Vec<Committed>) {
        let now = self.node.environment().now();
        let mut outcomes = outcomes.into_iter();
        commit.retain(|batch, shard, resend| {
            let outcome = outcomes.next().expect("each batch has an outcome");
            // Reads of the log are local, so most succeed without a quorum.
            let is_down = outcome != Committed::Applied
                && (self.gateway.reads_locally() || self.custody.outage().is_some());
            let outcome = match resend.next(outcome, is_down, now) {
                Next::Report(outcome) => outcome,
                _ if self.custody.is_suspended() => resend.failure(),
                Next::Send => return true,
                Next::SetAside if shard.set_aside(batch.fence) => return true,
                Next::SetAside => resend.failure(),
            };
            shard.step(|shard| shard.committed(batch.fence, outcome));
            false
        });
    }

    async fn send_commit(&self, commit: &mut Commit) -> Vec<Committed> {
        debug_assert!(
            self.custody.committing.try_lock().is_err(),
            "O4: an operation could not wait for this commit"
        );
        debug_assert!(commit.batches.len() <= SHARDS_PER_REQUEST);
        if self.custody.is_suspended() {
            return vec![Committed::NotApplied; commit.batches.len()];
        }
        let node = &self.node;
        let offset = self.custody.epoch_offset();
        let (Commit { batches, senders }, begun) = (commit, node.environment().now());
        batches
            .iter_mut()
            .for_each(|batch| batch.fence = batch.fence.offset(offset));
        let applied = self
            .gateway
            .request(each(batches.len(), self.gateway.store.commit(batches)))
            .await;
        // The log fails briefly in each election.
        let error = applied
            .as_ref()
            .err()
            .filter(|_| !self.gateway.fails_with_cluster());
        *lock(&self.custody.commit_failure) =
            error.map(|error| (node.environment().now(), error.to_string()));
        let outcome = |at: usize| match &applied {
            Ok(applied) if applied[at] => Committed::Applied,
            Ok(_) => Committed::Rejected,
            Err(StoreError::NotApplied(_)) => Committed::NotApplied,
            Err(StoreError::Unknown(_)) => Committed::Unknown,
        };
        let mut outcomes = Vec::from_iter((0..batches.len()).map(outcome));
        let is_copy =
            |at: &usize| outcomes[*at] == Committed::Rejected && senders[*at].1.is_in_doubt();
        let copies = Vec::from_iter((0..batches.len()).filter(is_copy));
        if !copies.is_empty() {
            let after = |at: &usize| (batches[*at].shard, batches[*at].fence.next());
            let fences = Vec::from_iter(copies.iter().map(after));
            let reached = self
                .gateway
                .request(self.confirm_fences(fences.clone()))
                .await;
            for (at, fence) in copies.into_iter().zip(fences) {
                outcomes[at] = match &reached {
                    Ok(reached) if reached.binary_search(&fence).is_ok() => Committed::Applied,
                    Ok(_) if mutated(Mutant::RejectedCopyCounts) => Committed::Applied,
                    Ok(_) => Committed::Rejected,
                    Err(_) => Committed::Unknown,
                };
            }
        }
        if self.gateway.needs_tenancy() {
            let applied = batches
                .iter()
                .zip(&outcomes)
                .filter(|(_, outcome)| **outcome == Committed::Applied);
            lock(&self.custody.committed)
                .extend(applied.map(|(batch, _)| (batch.shard, batch.fence.next())));
        }
        batches
            .iter_mut()
            .for_each(|batch| batch.fence.epoch.0 -= offset);
        self.wake_receivers(batches);
        self.wake_limits(batches);
        if applied.is_ok() {
            let changes = || batches.iter().flat_map(|batch| &batch.changes);
            node.metrics()
                .committed(node.environment().now().since(begun), changes().count());
            if let Some(due_ms) = changes().filter_map(|change| change.due_ms).min() {
                self.shards.schedule(Input::DueAt(due_ms));
            }
        }
        outcomes
    }

    /// Returns, in order, those of these fences that the store has, exactly and durably. It has passed the one before each.
    async fn confirm_fences(
        &self,
        mut fences: Vec<(ShardId, Fence)>,
    ) -> Result<Vec<(ShardId, Fence)>, StoreError> {
        fences.sort_unstable();
        // A claim alone would raise a fence that a rollback has lowered (rule O3).
        if let Some(control) = self.gateway.store.control() {
            let shards = Vec::from_iter(fences.iter().map(|(shard, _)| *shard));
            let mut stored = control.inspect(&shards).await?.fences.into_iter();
            fences.retain(|(_, fence)| stored.next() == Some(*fence));
        }
        // A read alone could see a commit that is not replicated yet.
        if !fences.is_empty() {
            let mut accepted = each(fences.len(), self.gateway.store.claim(&fences))
                .await?
                .into_iter();
            fences.retain(|_| accepted.next() == Some(true));
        }
        Ok(fences)
    }
}
