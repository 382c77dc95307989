//! Bringing a proposal to its commit: collecting acknowledgements, excusing silent nodes, and pinning shards that do not
//! drain (rules P4, P4a, L5).

use std::collections::VecDeque;
use std::time::Duration;

use super::{Context, LeaderState};
use crate::engine::Counters;
use crate::engine::io::Output;
use crate::engine::log::entry::LogMessage;
use crate::engine::log::state::Pending;
use crate::engine::timer::Timer;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::ids::{Instance, LogIndex, ShardId};
use crate::types::time::Time;
use crate::types::timeout_scale::TimeoutScale;

/// Longest backoff for a shard whose owner does not drain (rule P4).
const DRAIN_BACKOFF_MAX: Duration = Duration::from_secs(300);

/// Keeps a shard with an owner that did not drain it, until the backoff expires (rule P4).
#[derive(Debug, Default)]
pub(super) struct Pin {
    pub(super) until: Time,
    pub(super) expired: bool,
    /// The backoff for the next failure; zero before the first.
    backoff: Duration,
}

fn hold(pin: &mut Pin, cx: &Context<'_>) {
    let backoff = pin.backoff.max(cx.settings.timing.drain_timeout);
    pin.until = cx.now + backoff;
    pin.expired = false;
    pin.backoff = (backoff * 2).min(DRAIN_BACKOFF_MAX);
}

/// Rule L5: a slow node may never apply the proposal or drain. If the proposal names it, no other node is left.
fn has_given_up(cx: &Context<'_>, pending: &Pending, instance: &Instance) -> bool {
    instance != cx.me
        && cx.is_slow(instance)
        && pending.map.member(&instance.node).is_none()
        && !mutated(Mutant::SlowNodeAwaited)
}

impl LeaderState {
    pub(super) fn drive_pending(
        &mut self,
        cx: &Context<'_>,
        pending: &Pending,
        out: &mut VecDeque<Output>,
        counters: &mut Counters,
    ) {
        let index = pending.map.index();
        let mut all_acked = true;
        let mut names_excused = false;
        let mut stuck = Vec::new();
        self.awaited.clear();
        for instance in pending.ack_set.iter() {
            if self.has_acked(cx, instance, index) {
                continue;
            }
            if self.is_silent(cx, instance, index) || has_given_up(cx, pending, instance) {
                let follower = self.followers.entry(instance.clone()).or_default();
                follower.barred.get_or_insert(cx.committed.index());
                let lease_expires_at = self.lease_expires_at(cx, instance);
                if cx.now >= lease_expires_at {
                    if self.excused.insert(instance.clone()) {
                        counters.add("excused nodes");
                    }
                    names_excused |= pending
                        .map
                        .members()
                        .iter()
                        .any(|member| member.instance == *instance);
                    continue;
                }
                all_acked = false;
                cx.alarm.set(lease_expires_at, Timer::SilentNodeLeaseExpiry);
                continue;
            }
            if !self.excused.contains(instance)
                && let Some(follower) = self.followers.get_mut(instance)
            {
                // It responds again and was never excused, so no decision has relied on its silence.
                follower.barred = None;
            }
            all_acked = false;
            if instance != cx.me {
                self.awaited.insert(instance.clone());
            }
            match self.drain_deadline(cx, instance, index) {
                Some(deadline) if cx.now >= deadline => stuck.push(instance.clone()),
                deadline => cx.alarm.set(deadline, Timer::DrainTimeout),
            }
        }
        if names_excused {
            self.propose(cx, "an excused node is left out", out);
        } else if !stuck.is_empty() {
            counters.add("drains given up");
            stuck
                .iter()
                .for_each(|instance| self.abort_drain(cx, pending, instance));
            self.propose(cx, "shards that do not drain stay", out);
        } else if all_acked {
            self.send(
                cx,
                LogMessage::ShardMapCommitted {
                    map: index,
                    term: self.term,
                },
                out,
            );
        }
    }

    fn has_acked(&self, cx: &Context<'_>, instance: &Instance, index: LogIndex) -> bool {
        let acked = if instance == cx.me {
            cx.own_acked
        } else {
            self.followers.get(instance).and_then(|f| f.acked)
        };
        if mutated(Mutant::AnyAckCounts) {
            return acked.is_some();
        }
        acked == Some(index)
    }

    /// Rule L5 (a): whether it does not respond to pings, or has not applied the proposal within `ack_timeout`.
    fn is_silent(&self, cx: &Context<'_>, instance: &Instance, index: LogIndex) -> bool {
        if instance == cx.me {
            return false;
        }
        let applied = self
            .followers
            .get(instance)
            .map_or(LogIndex(0), |follower| follower.applied.0);
        let deadline = self.pending_since.max(self.awake_since) + self.apply_timeout(cx, instance);
        if !self.is_alive(cx, instance) || (applied < index && cx.now >= deadline) {
            return true;
        }
        let silent_at = self.silent_at(cx, instance);
        cx.alarm.set(silent_at, Timer::LivenessTimeout);
        if applied < index {
            cx.alarm.set(deadline, Timer::ApplyTimeout);
        }
        false
    }

    /// Rule L7: a slow disk that does not lengthen the timeouts of all nodes still lengthens `ack_timeout` for its own. Otherwise
    /// that node would be excused from every proposal.
    fn apply_timeout(&self, cx: &Context<'_>, instance: &Instance) -> Duration {
        let timing = &cx.settings.timing;
        let follower = self.followers.get(instance).filter(|_| timing.adaptive);
        let latency = follower.map_or(Duration::ZERO, |follower| follower.slowness);
        let scale = TimeoutScale::of(latency, timing.heartbeat);
        let stretched = scale.stretch(timing.ack_timeout).min(timing.drain_timeout);
        stretched.max(timing.ack_timeout)
    }

    /// Rule P4: until when a live node may drain; `None` while it has not applied the proposal.
    fn drain_deadline(
        &self,
        cx: &Context<'_>,
        instance: &Instance,
        index: LogIndex,
    ) -> Option<Time> {
        let applied_at = if instance == cx.me {
            self.pending_since
        } else {
            let (applied, at) = self.followers.get(instance)?.applied;
            (applied >= index).then_some(at)?
        };
        Some(applied_at.max(self.pending_since) + cx.settings.timing.drain_timeout)
    }

    /// Rule P4: pins the instance's shards, for twice as long after each failure. All of them are pinned, or the next
    /// proposal would move others to restore the balance and wait for the instance again.
    ///
    /// Rule P4a: an instance that loses nothing in this proposal still holds a shard that it lost earlier, and is benched.
    fn abort_drain(&mut self, cx: &Context<'_>, pending: &Pending, instance: &Instance) {
        let owned: Vec<ShardId> = cx.committed.owned_by(instance).map(|(s, _)| s).collect();
        let lost = |shard: &ShardId| pending.map.owner(*shard) != Some(instance);
        let benched = !owned.iter().any(lost);
        for shard in owned {
            hold(self.pins.entry(shard).or_default(), cx);
        }
        if benched {
            hold(self.benched.entry(instance.clone()).or_default(), cx);
        }
    }
}
