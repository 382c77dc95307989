//! With adaptive times the protocol runs as fast as round trips and disks allow (rule L7).
//!
//! Each node measures how long answers take it: the slowest voter's answer to a probe of gossip, and its own disk. The leader
//! hears this from all with their pongs and chooses; the others take its pace from its pings. Without a leader each goes by
//! what it has measured itself; and if none is elected though a majority is there, something that it cannot measure is slow, such
//! as the disks of the others, and it becomes slower step by step. Nothing is unsafe if nodes disagree: what is promised travels
//! with the grants and stands in the log.

use std::time::Duration;

use super::{Engine, Event, Output};
use crate::types::time::Time;
use crate::types::timeout_scale::TimeoutScale;
use crate::types::timing::Timing;

/// How often the pace is looked at.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);
/// How long the given times must have been enough before they are taken again. Machines are often busy just once, when a cluster
/// starts.
const FAST_RECOVERY_DELAY: Duration = Duration::from_secs(5);
/// For how long a node does without that short cut if it had to slow down again within this time.
const RELAPSE_WINDOW: Duration = Duration::from_secs(600);
/// How long any faster pace must have been enough otherwise.
const SPEED_UP_DELAY: Duration = Duration::from_secs(60);
/// The same for the fastest pace: machines that stall now and then lose their leader with it.
const SPEED_UP_DELAY_BELOW_ONE: Duration = Duration::from_secs(600);
/// How many election timeouts may pass without a leader before a slower pace is tried.
const MAX_LEADERLESS_TIMEOUTS: u32 = 4;
/// How long given times must have been too short before it is said, and when it is said again.
const WARNING_DELAY: Duration = Duration::from_secs(8);
const WARNING_INTERVAL: Duration = Duration::from_secs(3_600);

/// What the engine keeps of its pace.
#[derive(Debug)]
pub(super) struct TimeoutScaler {
    configured: Timing,
    pace: TimeoutScale,
    /// By the pings of the leader.
    leader_scale: Option<TimeoutScale>,
    /// Since when there has been no leader at this pace, though there could be one.
    leaderless_since: Option<Time>,
    /// How long this node's disk takes.
    disk: Duration,
    /// How long the slowest other voter took to answer, at the last look.
    round_trip: Duration,
    update_at: Time,
    /// Since when a faster pace would have been enough, and which.
    faster_since: Option<(Time, TimeoutScale)>,
    /// When it last took a faster pace.
    sped_up_at: Option<Time>,
    /// Since when the given times would have been enough.
    unscaled_since: Option<Time>,
    /// Until when [`FAST_RECOVERY_DELAY`] is not enough.
    no_fast_recovery_until: Time,
    /// The pace and the round trip that the shell was told.
    published: (TimeoutScale, Duration),
    /// The given times are too short: when that is to be said.
    warn_at: Option<Time>,
}

impl TimeoutScaler {
    pub(super) fn new(configured: &Timing, now: Time) -> Self {
        Self {
            configured: configured.clone(),
            pace: TimeoutScale::GIVEN,
            leader_scale: None,
            leaderless_since: None,
            disk: Duration::ZERO,
            round_trip: Duration::ZERO,
            update_at: now,
            faster_since: None,
            sped_up_at: None,
            unscaled_since: None,
            no_fast_recovery_until: now,
            published: (TimeoutScale::GIVEN, Duration::ZERO),
            warn_at: None,
        }
    }

    /// The pace to take now, if `wanted` is enough: a slower one at once, a faster one once it has been enough for long. For a node that
    /// `follows`, its leader has done the waiting.
    fn next(&mut self, now: Time, wanted: TimeoutScale, follows: bool) -> TimeoutScale {
        self.unscaled_since = self
            .unscaled_since
            .or(Some(now))
            .filter(|_| wanted <= TimeoutScale::GIVEN);
        if wanted >= self.pace {
            self.faster_since = None;
            return wanted;
        }
        let faster_since = self
            .faster_since
            .filter(|(_, slowest)| *slowest < self.pace);
        let (since, slowest) = faster_since.unwrap_or((now, wanted));
        let slowest = slowest.max(wanted);
        self.faster_since = Some((since, slowest));
        let has_recovered = self
            .unscaled_since
            .is_some_and(|since| now >= since + FAST_RECOVERY_DELAY);
        let target = if now >= since + SPEED_UP_DELAY_BELOW_ONE {
            slowest
        } else if follows || has_recovered && now >= self.no_fast_recovery_until {
            wanted.max(TimeoutScale::GIVEN)
        } else if now >= since + SPEED_UP_DELAY {
            slowest.max(TimeoutScale::GIVEN)
        } else {
            return self.pace;
        };
        // What was last heard is as old as the slower pace allows. After a larger step it would count as silence.
        let step = self.pace.stretch(self.configured.election_max);
        match self.sped_up_at.is_some_and(|at| now < at + step) {
            true => self.pace,
            false => target.max(self.pace.twice_as_fast()).min(self.pace),
        }
    }

    fn set(&mut self, now: Time, pace: TimeoutScale) {
        if pace < self.pace {
            self.sped_up_at = Some(now);
        } else if self.sped_up_at.is_some_and(|at| now < at + RELAPSE_WINDOW) {
            self.no_fast_recovery_until = now + RELAPSE_WINDOW;
        }
        self.pace = pace;
    }
}

impl Engine {
    /// The pace at which the protocol runs at present.
    pub fn pace(&self) -> TimeoutScale {
        self.scaler.pace
    }

    /// How long the slowest other voter takes to answer, and this node's disk to write.
    #[cfg(feature = "metrics")]
    pub(crate) fn latencies(&self) -> (Duration, Duration) {
        (self.scaler.round_trip, self.scaler.disk)
    }

    /// How long an answer takes this node.
    pub(super) fn slowness(&self) -> Duration {
        self.scaler.round_trip + self.scaler.disk
    }

    pub(super) fn handle_disk(&mut self, takes: Duration) {
        self.scaler.disk = takes;
    }

    /// The leader's heartbeats come at this interval, if it said so.
    pub(super) fn follow_heartbeat(&mut self, heartbeat: Option<Duration>) {
        let configured = self.scaler.configured.heartbeat;
        let leader_scale = heartbeat.map(|heartbeat| TimeoutScale::of(heartbeat, configured));
        if self.scaler.leader_scale != leader_scale {
            self.scaler.leader_scale = leader_scale;
            self.scaler.update_at = self.now;
        }
    }

    pub(super) fn update_timeout_scale(&mut self) {
        if self.now < self.scaler.update_at {
            return;
        }
        // A longer promise that is not used within the time of a lease is withdrawn (`expire_earlier_leases`).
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
            return self.publish_scale();
        }
        let own = TimeoutScale::holding(slowness, heartbeat);
        let others = match &self.leader_state {
            Some(leader) => {
                let dead_after = self.config.settings.timing.dead_after;
                TimeoutScale::holding(leader.slowest(self.now, dead_after), heartbeat)
            }
            None if self.leader.is_some() => self.scaler.leader_scale.unwrap_or(self.scaler.pace),
            None => self.scale_without_leader(),
        };
        if self.leader.is_some() {
            self.scaler.leaderless_since = None;
        }
        let follows = self.leader_state.is_none() && self.leader.is_some();
        let next = self.scaler.next(self.now, own.max(others), follows);
        self.apply_scale(next);
        self.publish_scale();
    }

    fn scale_without_leader(&mut self) -> TimeoutScale {
        // One that votes alone waits for nobody's disk (rule P6a says for whom).
        let votes_alone = self.raft.voters.iter().all(|voters| voters.len() == 1);
        if votes_alone || !self.sees_majority() {
            self.scaler.leaderless_since = None;
            return self.scaler.pace;
        }
        let since = *self.scaler.leaderless_since.get_or_insert(self.now);
        if self.now < since + self.config.settings.timing.election_max * MAX_LEADERLESS_TIMEOUTS {
            return self.scaler.pace;
        }
        self.scaler.leaderless_since = None;
        self.scaler.pace.slower()
    }

    /// A leader that promises more must have said so in the log first.
    fn apply_scale(&mut self, pace: TimeoutScale) {
        if pace == self.scaler.pace {
            return;
        }
        let timing = self.scaler.configured.at(pace);
        if let Some(leader) = &mut self.leader_state
            && !leader.promise(timing.lease_spans())
        {
            return;
        }
        self.scaler.set(self.now, pace);
        self.membership.set_pace(pace);
        self.bootstrap.set_timing(timing.clone());
        self.config.settings.timing = timing;
        self.counters.add("changes of pace");
        // The others must hear of it before they miss a heartbeat.
        if let Some(leader) = &mut self.leader_state {
            leader.ping_now();
        }
    }

    fn publish_scale(&mut self) {
        let (pace, round_trip) = (self.scaler.pace, self.scaler.round_trip);
        let (published_scale, published) = self.scaler.published;
        if pace != published_scale || round_trip.abs_diff(published) > published / 4 {
            self.scaler.published = (pace, round_trip);
            self.outputs.push_back(Output::Pace { pace, round_trip });
        }
    }

    /// Times that somebody chose are kept, and he is told if they cannot hold.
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
