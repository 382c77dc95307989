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
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// How long the given times must have been enough before they are taken again. Machines are often busy just once, when a cluster
/// starts.
const QUIET: Duration = Duration::from_secs(5);
/// For how long a node does without that short cut if it had to slow down again within this time.
const RELAPSE_COUNTS: Duration = Duration::from_secs(600);
/// How long any faster pace must have been enough otherwise.
const CALM: Duration = Duration::from_secs(60);
/// The same for the fastest pace: machines that stall now and then lose their leader with it.
const CALM_FOR_FASTEST: Duration = Duration::from_secs(600);
/// How many election timeouts may pass without a leader before a slower pace is tried.
const ELECTIONS: u32 = 4;
/// How long given times must have been too short before it is said, and when it is said again.
const TOO_SHORT_FOR: Duration = Duration::from_secs(8);
const SAY_AGAIN: Duration = Duration::from_secs(3_600);

/// What the engine keeps of its pace.
#[derive(Debug)]
pub(super) struct Pacing {
    given: Timing,
    pace: TimeoutScale,
    /// By the pings of the leader.
    leaders: Option<TimeoutScale>,
    /// Since when there has been no leader at this pace, though there could be one.
    leaderless_since: Option<Time>,
    /// How long this node's disk takes.
    disk: Duration,
    /// How long the slowest other voter took to answer, at the last look.
    round_trip: Duration,
    look_at: Time,
    /// Since when a faster pace would have been enough, and which.
    calm: Option<(Time, TimeoutScale)>,
    /// When it last took a faster pace.
    sped_up_at: Option<Time>,
    /// Since when the given times would have been enough.
    quiet_since: Option<Time>,
    /// Until when [`QUIET`] is not enough.
    wary_until: Time,
    /// The pace and the round trip that the shell was told.
    shown: (TimeoutScale, Duration),
    /// The given times are too short: when that is to be said.
    too_short: Option<Time>,
}

impl Pacing {
    pub(super) fn new(given: &Timing, now: Time) -> Self {
        Self {
            given: given.clone(),
            pace: TimeoutScale::GIVEN,
            leaders: None,
            leaderless_since: None,
            disk: Duration::ZERO,
            round_trip: Duration::ZERO,
            look_at: now,
            calm: None,
            sped_up_at: None,
            quiet_since: None,
            wary_until: now,
            shown: (TimeoutScale::GIVEN, Duration::ZERO),
            too_short: None,
        }
    }

    /// The pace to take now, if `wanted` is enough: a slower one at once, a faster one once it has been enough for long. For a node that
    /// `follows`, its leader has done the waiting.
    fn next(&mut self, now: Time, wanted: TimeoutScale, follows: bool) -> TimeoutScale {
        self.quiet_since = self
            .quiet_since
            .or(Some(now))
            .filter(|_| wanted <= TimeoutScale::GIVEN);
        if wanted >= self.pace {
            self.calm = None;
            return wanted;
        }
        let calm = self.calm.filter(|(_, slowest)| *slowest < self.pace);
        let (since, slowest) = calm.unwrap_or((now, wanted));
        let slowest = slowest.max(wanted);
        self.calm = Some((since, slowest));
        let is_quiet = self.quiet_since.is_some_and(|since| now >= since + QUIET);
        let target = if now >= since + CALM_FOR_FASTEST {
            slowest
        } else if follows || is_quiet && now >= self.wary_until {
            wanted.max(TimeoutScale::GIVEN)
        } else if now >= since + CALM {
            slowest.max(TimeoutScale::GIVEN)
        } else {
            return self.pace;
        };
        // What was last heard is as old as the slower pace allows. After a larger step it would count as silence.
        let step = self.pace.stretch(self.given.election_max);
        match self.sped_up_at.is_some_and(|at| now < at + step) {
            true => self.pace,
            false => target.max(self.pace.twice_as_fast()).min(self.pace),
        }
    }

    fn take(&mut self, now: Time, pace: TimeoutScale) {
        if pace < self.pace {
            self.sped_up_at = Some(now);
        } else if self.sped_up_at.is_some_and(|at| now < at + RELAPSE_COUNTS) {
            self.wary_until = now + RELAPSE_COUNTS;
        }
        self.pace = pace;
    }
}

impl Engine {
    /// The pace at which the protocol runs at present.
    pub fn pace(&self) -> TimeoutScale {
        self.pacing.pace
    }

    /// How long the slowest other voter takes to answer, and this node's disk to write.
    #[cfg(feature = "metrics")]
    pub(crate) fn latencies(&self) -> (Duration, Duration) {
        (self.pacing.round_trip, self.pacing.disk)
    }

    /// How long an answer takes this node.
    pub(super) fn slowness(&self) -> Duration {
        self.pacing.round_trip + self.pacing.disk
    }

    pub(super) fn handle_disk(&mut self, takes: Duration) {
        self.pacing.disk = takes;
    }

    /// The leader's heartbeats come at this interval, if it said so.
    pub(super) fn follow_heartbeat(&mut self, heartbeat: Option<Duration>) {
        let given = self.pacing.given.heartbeat;
        let leaders = heartbeat.map(|heartbeat| TimeoutScale::of(heartbeat, given));
        if self.pacing.leaders != leaders {
            self.pacing.leaders = leaders;
            self.pacing.look_at = self.now;
        }
    }

    pub(super) fn keep_pace(&mut self) {
        if self.now < self.pacing.look_at {
            return;
        }
        // A longer promise that is not used within the time of a lease is withdrawn (`outlive_leases`).
        let Timing {
            leader_bound,
            lease,
            ..
        } = self.config.settings.timing;
        self.pacing.look_at = self.now + LOOK_EVERY.min(leader_bound + lease);
        let heartbeat = self.pacing.given.heartbeat;
        self.pacing.round_trip = self.membership.slowest_round_trip();
        if self.pacing.round_trip > heartbeat {
            self.membership.check_slow_answers(heartbeat);
            self.drain_membership();
        }
        let slowness = self.slowness();
        if !self.pacing.given.adaptive {
            self.judge_given_times(slowness);
            return self.show_pace();
        }
        let own = TimeoutScale::holding(slowness, heartbeat);
        let others = match &self.leading {
            Some(leading) => {
                let dead_after = self.config.settings.timing.dead_after;
                TimeoutScale::holding(leading.slowest(self.now, dead_after), heartbeat)
            }
            None if self.leader.is_some() => self.pacing.leaders.unwrap_or(self.pacing.pace),
            None => self.pace_without_leader(),
        };
        if self.leader.is_some() {
            self.pacing.leaderless_since = None;
        }
        let follows = self.leading.is_none() && self.leader.is_some();
        let next = self.pacing.next(self.now, own.max(others), follows);
        self.take_pace(next);
        self.show_pace();
    }

    fn pace_without_leader(&mut self) -> TimeoutScale {
        // One that votes alone waits for nobody's disk (rule P6a says for whom).
        let votes_alone = self.raft.voters.iter().all(|voters| voters.len() == 1);
        if votes_alone || !self.sees_majority() {
            self.pacing.leaderless_since = None;
            return self.pacing.pace;
        }
        let since = *self.pacing.leaderless_since.get_or_insert(self.now);
        if self.now < since + self.config.settings.timing.election_max * ELECTIONS {
            return self.pacing.pace;
        }
        self.pacing.leaderless_since = None;
        self.pacing.pace.slower()
    }

    /// A leader that promises more must have said so in the log first.
    fn take_pace(&mut self, pace: TimeoutScale) {
        if pace == self.pacing.pace {
            return;
        }
        let timing = self.pacing.given.at(pace);
        if let Some(leading) = &mut self.leading
            && !leading.promise(timing.lease_spans())
        {
            return;
        }
        self.pacing.take(self.now, pace);
        self.membership.set_pace(pace);
        self.bootstrap.set_timing(timing.clone());
        self.config.settings.timing = timing;
        self.counters.add("changes of pace");
        // The others must hear of it before they miss a heartbeat.
        if let Some(leading) = &mut self.leading {
            leading.ping_at_once();
        }
    }

    fn show_pace(&mut self) {
        let (pace, round_trip) = (self.pacing.pace, self.pacing.round_trip);
        let (shown_pace, shown) = self.pacing.shown;
        if pace != shown_pace || round_trip.abs_diff(shown) > shown / 4 {
            self.pacing.shown = (pace, round_trip);
            self.outputs.push_back(Output::Pace { pace, round_trip });
        }
    }

    /// Times that somebody chose are kept, and he is told if they cannot hold.
    fn judge_given_times(&mut self, slowness: Duration) {
        let holds = self.pacing.given.heartbeat * 3 / 2;
        if slowness <= holds {
            self.pacing.too_short = None;
            return;
        }
        let first = self.now + TOO_SHORT_FOR;
        if self.now >= *self.pacing.too_short.get_or_insert(first) {
            self.pacing.too_short = Some(self.now + SAY_AGAIN);
            self.emit(Event::TimesTooShort { slowness, holds });
        }
    }
}
