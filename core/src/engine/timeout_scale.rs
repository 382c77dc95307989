//! Adaptive timing: all timeouts are scaled to what round trips and disks allow (rule L7).
//!
//! Each node measures its response latency: the round trip to the slowest voter, by gossip's probes, plus its own disk's
//! latency. It reports that in its pongs. The leader chooses the scale from the reports that matter (`latency`) and from recent
//! `pauses`. The followers derive it from the leader's pings.
//!
//! Without a leader, each node uses its own measurement. If a majority is present but elects no leader, something that the
//! node cannot measure is slow, such as its peers' disks, and it raises the scale step by step.
//!
//! Nodes may disagree on the scale without risk, because lease durations are carried in grants and recorded in the log.

use std::mem::discriminant;
use std::time::Duration;

use super::failover::{Cause, Failover};
use super::idle::allows_idle_intervals;
use super::latency::Latencies;
use super::{Engine, Event, Output};
use crate::types::time::Time;
use crate::types::timeout_scale::TimeoutScale;
use crate::types::timing::Timing;

/// How often the scale is re-evaluated.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);
/// Fast recovery: how long the configured timeouts must have sufficed before the scale returns to 1. Machines are often busy
/// only once, when a cluster starts.
const FAST_RECOVERY_DELAY: Duration = Duration::from_secs(5);
/// A node that has to slow down within this time of speeding up does without fast recovery for the same time.
const RELAPSE_WINDOW: Duration = Duration::from_secs(600);
/// How long a smaller scale must have sufficed otherwise.
const SPEED_UP_DELAY: Duration = Duration::from_secs(60);
/// The same for a scale below 1, at which machines that occasionally stall would lose their leader.
const SPEED_UP_DELAY_BELOW_ONE: Duration = Duration::from_secs(600);
/// How many election timeouts may pass without a leader before a larger scale is tried.
const MAX_LEADERLESS_TIMEOUTS: u32 = 4;
/// The most by which a follower's report lengthens raft's timeouts.
const MAX_FOLLOWER_LATENCY: Duration = Duration::from_secs(2);
/// How long fixed timeouts must have been too short before the first warning, and the interval between warnings.
const WARNING_DELAY: Duration = Duration::from_secs(8);
const WARNING_INTERVAL: Duration = Duration::from_secs(3_600);

/// The current timeout scale and the measurements behind it.
#[derive(Debug)]
pub(super) struct TimeoutScaler {
    configured: Timing,
    scale: TimeoutScale,
    /// The scale was raised because the cluster was idle, so it falls without a delay (rule L9).
    was_idle: bool,
    /// The scale of this node's pings and heartbeats: `scale`, or more for an idle leader (rule L9).
    interval_scale: TimeoutScale,
    /// The leader's scale, derived from its pings.
    leader_scale: Option<TimeoutScale>,
    /// Since when a majority has been present at this scale without electing a leader.
    leaderless_since: Option<Time>,
    /// The latency of this node's disk.
    disk: Duration,
    /// The round-trip time to the slowest other voter at the last update.
    round_trip: Duration,
    /// The highest latency that a follower reports, if this node leads with adaptive timing.
    slowest_follower: Duration,
    /// The length of the last lease that this node was granted.
    granted: Option<Duration>,
    failover: Failover,
    update_at: Time,
    /// Since when a smaller scale would have sufficed, and the largest one needed in that time.
    faster_since: Option<(Time, TimeoutScale)>,
    /// When the scale was last reduced.
    sped_up_at: Option<Time>,
    /// Since when the configured timeouts would have sufficed.
    unscaled_since: Option<Time>,
    /// Until when [`FAST_RECOVERY_DELAY`] does not apply.
    no_fast_recovery_until: Time,
    /// Both scales and the round-trip time last passed to the driver.
    published: ([TimeoutScale; 2], Duration),
    /// While fixed timeouts are too short: when the next warning is due.
    warn_at: Option<Time>,
}

impl TimeoutScaler {
    pub(super) fn new(configured: &Timing, now: Time) -> Self {
        Self {
            configured: configured.clone(),
            scale: TimeoutScale::GIVEN,
            was_idle: false,
            interval_scale: TimeoutScale::GIVEN,
            leader_scale: None,
            leaderless_since: None,
            disk: Duration::ZERO,
            round_trip: Duration::ZERO,
            slowest_follower: Duration::ZERO,
            granted: None,
            failover: Failover {
                time: configured.lease,
                cause: match configured.adaptive {
                    true => Cause::Quiet,
                    false => Cause::Configured,
                },
            },
            update_at: now,
            faster_since: None,
            sped_up_at: None,
            unscaled_since: None,
            no_fast_recovery_until: now,
            published: ([TimeoutScale::GIVEN; 2], Duration::ZERO),
            warn_at: None,
        }
    }

    pub(super) fn configured(&self) -> &Timing {
        &self.configured
    }

    /// Re-evaluates the scale after the current input.
    pub(super) fn update_now(&mut self) {
        self.update_at = Time::default();
    }

    pub(super) fn handle_grant(&mut self, lease: Duration) {
        self.granted = Some(lease);
    }

    /// The scale to use now, given that `wanted` would suffice. A larger scale applies immediately, a smaller one after it
    /// has sufficed for a while. With `at_once` it does not wait.
    fn next(&mut self, now: Time, wanted: TimeoutScale, at_once: bool) -> TimeoutScale {
        self.unscaled_since = self
            .unscaled_since
            .or(Some(now))
            .filter(|_| wanted <= TimeoutScale::GIVEN);
        if wanted >= self.scale {
            self.faster_since = None;
            return wanted;
        }
        let faster_since = self
            .faster_since
            .filter(|(_, slowest)| *slowest < self.scale);
        let (since, slowest) = faster_since.unwrap_or((now, wanted));
        let slowest = slowest.max(wanted);
        self.faster_since = Some((since, slowest));
        let has_recovered = self
            .unscaled_since
            .is_some_and(|since| now >= since + FAST_RECOVERY_DELAY);
        let target = if now >= since + SPEED_UP_DELAY_BELOW_ONE {
            slowest
        } else if at_once || has_recovered && now >= self.no_fast_recovery_until {
            wanted.max(TimeoutScale::GIVEN)
        } else if now >= since + SPEED_UP_DELAY {
            slowest.max(TimeoutScale::GIVEN)
        } else {
            return self.scale;
        };
        // Halve at most once in each election timeout. The last response may be as old as the larger scale allows, and would
        // count as silence after a bigger step.
        let step = self.scale.stretch(self.configured.election_max);
        match self.sped_up_at.is_some_and(|at| now < at + step) {
            true => self.scale,
            false => target.max(self.scale.twice_as_fast()).min(self.scale),
        }
    }

    fn set(&mut self, now: Time, scale: TimeoutScale) {
        if scale < self.scale {
            self.sped_up_at = Some(now);
        } else if self.sped_up_at.is_some_and(|at| now < at + RELAPSE_WINDOW) {
            self.no_fast_recovery_until = now + RELAPSE_WINDOW;
        }
        self.scale = scale;
    }
}

impl Engine {
    /// The current timeout scale.
    pub fn timeout_scale(&self) -> TimeoutScale {
        self.scaler.scale
    }

    pub(crate) fn failover(&self) -> &Failover {
        &self.scaler.failover
    }

    /// The scale of this node's pings and heartbeats.
    pub(crate) fn interval_scale(&self) -> TimeoutScale {
        self.scaler.interval_scale
    }

    /// The round-trip time to the slowest other voter, and the latency of this node's disk.
    #[cfg(feature = "metrics")]
    pub(crate) fn latencies(&self) -> (Duration, Duration) {
        (self.scaler.round_trip, self.scaler.disk)
    }

    /// This node's response latency.
    pub(super) fn slowness(&self) -> Duration {
        self.scaler.round_trip + self.scaler.disk
    }

    pub(super) fn handle_disk(&mut self, latency: Duration) {
        self.scaler.disk = latency;
    }

    /// Derives the leader's scale from the heartbeat interval in its ping, if there is one.
    pub(super) fn follow_heartbeat(&mut self, heartbeat: Option<Duration>) {
        let configured = self.scaler.configured.heartbeat;
        let leader_scale = heartbeat.map(|heartbeat| TimeoutScale::of(heartbeat, configured));
        if self.scaler.leader_scale != leader_scale {
            self.scaler.leader_scale = leader_scale;
            self.scaler.update_now();
        }
    }

    pub(super) fn update_timeout_scale(&mut self) {
        if self.now < self.scaler.update_at {
            return;
        }
        // Update at least once in `B + L`: longer durations that stay unused for that long are withdrawn
        // (`expire_earlier_leases`).
        let Timing {
            leader_bound,
            lease,
            ..
        } = self.config.settings.timing;
        self.scaler.update_at = self.now + UPDATE_INTERVAL.min(leader_bound + lease);
        let heartbeat = self.scaler.configured.heartbeat;
        self.scaler.round_trip = self.membership.slowest_round_trip();
        if self.scaler.round_trip > heartbeat {
            self.membership.recheck_slow_voters(heartbeat);
            self.drain_membership();
        }
        let slowness = self.slowness();
        if !self.scaler.configured.adaptive {
            self.check_configured_timeouts(slowness);
            self.record_failover(None);
            return self.publish_scale();
        }
        let own = TimeoutScale::holding(slowness, heartbeat);
        let of_network = TimeoutScale::holding(self.scaler.round_trip, heartbeat);
        self.pauses.forget_up_to(of_network);
        self.pauses
            .forget_of(|node| self.membership.is_starved(node));
        let followers = self.measure_followers();
        self.scaler.slowest_follower = followers.highest;
        let (others, mut cause) = match &self.leader_state {
            Some(_) => self.scale_of_leader(&followers),
            None if self.leader.is_some() => {
                let scale = self.scaler.leader_scale.unwrap_or(self.scaler.scale);
                (scale, Cause::Leader)
            }
            None => (self.scale_without_leader(), Cause::NoLeader),
        };
        if self.leader.is_some() {
            self.scaler.leaderless_since = None;
        }
        // A follower need not wait before it speeds up, because its leader has.
        let follows = self.leader_state.is_none() && self.leader.is_some();
        let mut wanted = own.max(others);
        let (leads_idle, is_fast) = (self.leads_idle_cluster(), wanted <= TimeoutScale::GIVEN);
        if leads_idle && wanted < TimeoutScale::IDLE {
            (wanted, cause) = (TimeoutScale::IDLE, Cause::Idle);
        }
        // Followers remember it too, in case they are elected.
        if self.is_idle() && wanted == TimeoutScale::IDLE && own < wanted {
            self.scaler.was_idle = true;
        } else if self.scaler.scale <= wanted.max(TimeoutScale::GIVEN) && !follows
            || self.scaler.scale <= TimeoutScale::GIVEN
        {
            self.scaler.was_idle = false;
        }
        let wakes = self.scaler.was_idle && self.leader_state.is_some();
        let next = self.scaler.next(self.now, wanted, follows || wakes);
        let has_grown = next > self.scaler.scale;
        self.apply_scale(next);
        self.scale_intervals(leads_idle && is_fast);
        let decided = if follows { others } else { self.scaler.scale };
        self.record_failover(match self.scaler.failover.cause {
            _ if decided <= TimeoutScale::GIVEN => Some(Cause::Quiet),
            // Without a leader the scale stays, unless elections keep failing.
            _ if cause == Cause::NoLeader => has_grown.then_some(cause),
            _ if follows || wanted == self.scaler.scale => Some(cause),
            Cause::Leader => Some(Cause::EarlierLeader),
            // The scale is about to change, and has its earlier cause until then.
            _ => None,
        });
        self.publish_scale();
    }

    /// The scale that a leader needs, and the reason.
    fn scale_of_leader(&mut self, followers: &Latencies) -> (TimeoutScale, Cause) {
        let holding = |latency| TimeoutScale::holding(latency, self.scaler.configured.heartbeat);
        let round_trip = self.scaler.round_trip.max(followers.round_trip);
        // The leader's own disk always counts: it decides only after it has applied its last decision.
        let latency = self.slowness().max(followers.majority).max(round_trip);
        let scale = holding(latency);
        match self.pauses.current(self.now) {
            Some(pause) if pause.scale > scale => {
                (pause.scale, Cause::Pause(pause.node.clone(), pause.length))
            }
            _ if round_trip * 2 >= latency => (scale, Cause::Network(round_trip)),
            _ => (scale, Cause::Disks(latency)),
        }
    }

    /// Measurements vary, so a cause is replaced only by one of another kind, or with the time.
    fn record_failover(&mut self, cause: Option<Cause>) {
        let granted = self.scaler.granted.filter(|_| self.leader_state.is_none());
        let time = granted.unwrap_or(self.config.settings.timing.lease);
        let failover = &mut self.scaler.failover;
        let has_changed = std::mem::replace(&mut failover.time, time) != time;
        let is_new = |cause: &Cause| discriminant(cause) != discriminant(&failover.cause);
        if let Some(cause) = cause.filter(|cause| has_changed || is_new(cause)) {
            failover.cause = cause;
        }
    }

    fn scale_intervals(&mut self, may_stretch: bool) {
        let configured = &self.scaler.configured;
        let stretches = may_stretch
            && self.scaler.scale == TimeoutScale::IDLE
            && allows_idle_intervals(configured);
        self.scaler.interval_scale = match stretches {
            true => TimeoutScale::IDLE_INTERVALS,
            false => self.scaler.scale,
        };
        // `heartbeat` stays, because followers derive the scale from it.
        self.config.settings.timing.ping = self.scaler.interval_scale.stretch(configured.ping);
    }

    fn scale_without_leader(&mut self) -> TimeoutScale {
        // A sole voter waits for no other node's disk (rule P6a says what it waits for).
        let votes_alone = self.raft.voters.iter().all(|voters| voters.len() == 1);
        if votes_alone || !self.sees_majority() {
            self.scaler.leaderless_since = None;
            return self.scaler.scale;
        }
        let since = *self.scaler.leaderless_since.get_or_insert(self.now);
        if self.now < since + self.config.settings.timing.election_max * MAX_LEADERLESS_TIMEOUTS {
            return self.scaler.scale;
        }
        self.scaler.leaderless_since = None;
        self.scaler.scale.slower()
    }

    /// Applies a scale. A leader first has to record longer lease durations in the log.
    fn apply_scale(&mut self, scale: TimeoutScale) {
        if scale == self.scaler.scale {
            return;
        }
        let timing = self.scaler.configured.at(scale);
        if let Some(leader) = &mut self.leader_state
            && !leader.promise(timing.lease_spans())
        {
            return;
        }
        if let Some(leader) = self
            .leader_state
            .as_mut()
            .filter(|_| scale > self.scaler.scale)
        {
            leader.keep_silence(self.now, self.config.settings.timing.dead_after);
        }
        self.scaler.set(self.now, scale);
        self.membership.set_timeout_scale(scale);
        self.bootstrap.set_timing(timing.clone());
        self.config.settings.timing = timing;
        self.counters.add("changes of pace");
        // The followers must learn of the new scale before they miss a heartbeat.
        if let Some(leader) = &mut self.leader_state {
            leader.ping_now();
        }
    }

    fn publish_scale(&mut self) {
        let scale = self.scaler.scale;
        // Raft must wait for a slow follower's acknowledgement, although that follower does not decide the scale.
        let beyond_scale = (self.scaler.slowest_follower.min(MAX_FOLLOWER_LATENCY))
            .saturating_sub(self.config.settings.timing.heartbeat);
        let round_trip = self.scaler.round_trip.max(beyond_scale);
        let scales = [scale, self.scaler.interval_scale];
        let (published_scales, published) = self.scaler.published;
        if scales != published_scales || round_trip.abs_diff(published) > published / 4 {
            self.scaler.published = (scales, round_trip);
            self.outputs
                .push_back(Output::TimeoutScale { scale, round_trip });
        }
    }

    /// Fixed timeouts are never changed, but an event warns if they are too short for the measured latency.
    fn check_configured_timeouts(&mut self, slowness: Duration) {
        let holds = self.scaler.configured.heartbeat * 3 / 2;
        if slowness <= holds {
            self.scaler.warn_at = None;
            return;
        }
        let first = self.now + WARNING_DELAY;
        if self.now >= *self.scaler.warn_at.get_or_insert(first) {
            self.scaler.warn_at = Some(self.now + WARNING_INTERVAL);
            self.emit(Event::TimesTooShort { slowness, holds });
        }
    }
}
