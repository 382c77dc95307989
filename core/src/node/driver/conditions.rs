//! Checks the disk and the hooks, and passes the effects of all conditions to the engine (rules M19 to M22, M24 and M26).

use std::time::Duration;

use super::Driver;
use super::ready::SERVICES;
use crate::engine::Input;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::backoff::Backoff;
use crate::types::conditions::Effect;
use crate::types::settings::Settings;
use crate::types::tags::{CONDITION_TAG, HOOKS_TAG, LAG_TAG, SLOW_TAG, Tags};
use crate::types::time::Time;

/// The name of the condition of a node that can acquire none of its shards.
pub(super) const ACQUIRE: &str = "acquire";
/// A write of the log that takes this long hangs. Busy disks take a second or two.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node whose `acquire` hook failed stays without shards. It doubles with each failed trial.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
/// How often a leader updates its report of the members that lag. Every node pulls each update.
const LAG_REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// What the driver remembers between two checks.
pub(super) struct Checks {
    /// What the engine was last told.
    is_ready: bool,
    /// Whether the node has been ready, or its services have if it had to wait for them (rule M10a).
    has_started: bool,
    /// Since when the node has had no shards with which to try its failing `acquire` hook.
    empty_since: Option<Time>,
    is_acquire_failing: bool,
    /// How often it has asked for shards again since it last served one.
    trials: u32,
    next_lag_report: Time,
}

impl Checks {
    pub(super) fn new(settings: &Settings) -> Self {
        let starts_unready = settings.starts_unready || settings.starts_impaired;
        Self {
            is_ready: !starts_unready,
            has_started: !starts_unready,
            empty_since: None,
            is_acquire_failing: false,
            trials: 0,
            next_lag_report: Time::default(),
        }
    }
}

impl Driver {
    /// Rule M19.
    pub(super) fn apply_conditions(&mut self) {
        let worst = self.node.conditions.worst();
        let is_ready = worst < Some(Effect::NoShards)
            || (self.checks.has_started && mutated(Mutant::ConditionsKeepShards));
        self.checks.has_started |= is_ready;
        if self.engine.config().settings.starts_unready && !self.node.conditions.has(SERVICES) {
            self.checks.has_started = true;
            self.engine.note_services_ready();
        }
        if std::mem::replace(&mut self.checks.is_ready, is_ready) != is_ready {
            self.handle(Input::Ready(is_ready));
        }
        let slow = self.node.slow_cause();
        if slow.is_some() || self.checks.is_acquire_failing && self.checks.trials > 0 {
            self.engine.skip_unready_delay();
        }
        self.announce(SLOW_TAG, slow);
        // A node that is starting gossips that it is not ready, so all others need not pull its tags twice.
        let announced = worst.filter(|&worst| self.checks.has_started || worst == Effect::NoVote);
        self.announce(CONDITION_TAG, announced.and_then(Effect::tag));
    }

    fn announce(&mut self, tag: &'static str, value: Option<&str>) {
        // Not the published tags, which lack a change from earlier in this turn of the loop.
        let own = &self.engine.members()[&self.node.instance.node].tags;
        if own.get(tag) == value {
            return;
        }
        let mut tags = Tags::clone(own);
        tags.remove(tag);
        if let Some(Err(error)) = value.map(|value| tags.insert(tag, value)) {
            tracing::warn!(node = %self.node.instance, %error, tag, "other nodes learn of this node's condition late, or not at all");
        }
        self.engine.set_tags(self.now(), tags);
        self.members_changed = true;
    }

    /// Rule M20.
    pub(super) fn check_disk(&self) {
        let Some(raft) = &self.raft else { return };
        let in_flight = raft.handle.probe_disk();
        let hangs = in_flight >= DISK_TIMEOUT && !mutated(Mutant::HungDiskUnnoticed);
        let reason = hangs.then(|| {
            format!(
                "a write to the data directory has not completed for {} s; check the disk, or replace the node",
                in_flight.as_secs()
            )
        });
        if self
            .node
            .set_condition("disk", Effect::NoVote, reason.clone())
        {
            match reason {
                Some(reason) => tracing::warn!(node = %self.node.instance, "{reason}"),
                None => tracing::info!(node = %self.node.instance, "the disk responds again"),
            }
        }
    }

    /// Rule M24.
    pub(super) fn check_lags(&mut self) {
        let now = self.now();
        if now >= self.checks.next_lag_report {
            self.checks.next_lag_report = now + LAG_REPORT_INTERVAL;
            let report = self.engine.report_lags();
            self.announce(LAG_TAG, report.as_deref());
        }
    }

    /// Rule M22.
    pub(super) fn check_hooks(&mut self) {
        let reason = self.node.hook_failure(&self.node.status.load());
        if self
            .node
            .set_condition("hooks", Effect::Warning, reason.clone())
        {
            if let Some(reason) = &reason {
                tracing::warn!(node = %self.node.instance, "{reason}");
            }
            self.announce(HOOKS_TAG, reason.map(|_| "failed"));
        }
    }

    /// Rule M21.
    pub(super) fn check_acquire(&mut self) {
        let (now, node, checks) = (self.now(), &self.node, &mut self.checks);
        let (has_shards, serves_any, unacquirable) = self.engine.acquisition();
        // The other condition explains the failures, and shows when they are over.
        if serves_any || node.conditions.is_unready_without(ACQUIRE) {
            checks.trials = 0;
        } else if let Some(shard) =
            unacquirable.filter(|_| !mutated(Mutant::FailingHookKeepsShards))
        {
            (checks.is_acquire_failing, checks.empty_since) = (true, None);
            let cause = node.unacquired.reason(shard);
            let cause = cause.as_ref().map_or("", |cause| &cause.summary);
            let reason = format!("the node can acquire none of its shards: {cause}");
            node.set_condition(ACQUIRE, Effect::NotReady, Some(reason));
            return;
        } else if checks.is_acquire_failing {
            let backoff = BACKOFF.doubled(checks.trials);
            if has_shards || now < *checks.empty_since.get_or_insert(now) + backoff {
                return;
            }
            checks.trials += 1;
        }
        if std::mem::take(&mut checks.is_acquire_failing) {
            node.set_condition(ACQUIRE, Effect::NotReady, None);
        }
    }
}
