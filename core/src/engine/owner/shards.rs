//! Turns changes of the maps and the lease into outputs for this node's shards.

use crate::engine::*;

impl Engine {
    pub(crate) fn set_maps(&mut self, committed: Arc<ShardMap>, pending: Option<Pending>) {
        self.committed = committed;
        self.pending = pending;
        self.routes_changed = true;
        let pending = self.pending.as_ref().map(|pending| pending.map.as_ref());
        let steps = self
            .serving
            .set_maps(&self.config.instance, &self.committed, pending);
        self.apply_steps(steps);
        self.lease.applied(self.now, self.latest());
    }

    pub(crate) fn apply_steps(&mut self, steps: Steps) {
        let never_held = self.catch_up.forget(&steps.close);
        if !steps.close.is_empty() {
            let mut held = steps.close.clone();
            held.retain(|shard| !never_held.contains(shard));
            if !held.is_empty() {
                self.outputs.push_back(Output::Close(held));
            }
            self.emit(Event::ShardsLost(steps.close));
        }
        let due = self
            .catch_up
            .defer(self.now, &self.config.settings.timing, steps.acquire);
        self.acquire(due);
        if !steps.open.is_empty() {
            self.outputs.push_back(Output::Open(steps.open.clone()));
            self.emit(Event::ShardsGained(steps.open));
        }
        if !never_held.is_empty() {
            let steps = self.serving.drained(&Vec::from_iter(never_held));
            self.apply_steps(steps);
        }
    }

    pub(crate) fn acquire(&mut self, shards: Vec<(ShardId, Epoch)>) {
        if !shards.is_empty() {
            self.outputs.push_back(Output::Acquire(shards));
        }
    }

    /// A shard that waits for the application longer than `acquire_timeout` counts as a failed hook, so that the leader
    /// learns of it.
    pub(crate) fn check_catch_up_timeout(&mut self) {
        let failed = self.catch_up.handle_timeout(self.now);
        if !failed.is_empty() {
            self.counters
                .add("shards not acquired because the application was behind");
            self.handle_acquired(&[], &failed);
        }
    }

    /// Whether the committed map names this incarnation.
    pub(crate) fn is_owner(&self) -> bool {
        let me = &self.config.instance;
        let member = self.committed.member(&me.node);
        member.is_some_and(|member| member.instance == *me)
    }

    pub(crate) fn handle_acquired(
        &mut self,
        shards: &[(ShardId, Epoch)],
        failed: &[(ShardId, Epoch)],
    ) {
        for &(shard, epoch) in failed {
            self.counters.add("acquire hooks failed");
            self.emit(Event::AcquireFailed { shard, epoch });
        }
        let steps = self.serving.acquired(self.now, shards, failed);
        self.apply_steps(steps);
    }

    /// Rule L3: an active leader extends its own lease without a grant.
    pub(crate) fn serve_own_shards(&mut self) {
        let until = self
            .leader_state
            .as_ref()
            .and_then(|leader| leader.active_until(&self.config.settings.timing));
        if let Some(until) = until {
            self.lease.extend(self.now, until);
        }
    }

    /// Caps the lease at `until` and publishes that immediately. The driver must see the cap before any output that relies on
    /// it, above all the entry that opens a new leader's term (rule L1a).
    pub(crate) fn cap_lease(&mut self, until: Time) {
        self.lease.cap(until);
        self.publish_lease();
    }

    pub(crate) fn publish_lease(&mut self) {
        let view = self.lease.view();
        if view != self.published_lease {
            if view.generation != self.published_lease.generation
                && self.published_lease.generation != 0
                && self.serving.serves_any()
            {
                self.counters.add("leases lapsed while serving");
            }
            self.published_lease = view;
            self.outputs.push_back(Output::Lease(view));
        }
    }
}
