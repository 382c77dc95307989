//! When stalls make a node slow, and when it is well again (rule M26). This is a pure state machine.

use std::collections::VecDeque;
use std::time::Duration;

use crate::testing::mutants::{Mutant, mutated};
use crate::types::backoff::Backoff;
use crate::types::conditions::Effect;
use crate::types::time::Time;

/// Stalls count for this long.
pub(super) const WINDOW: Duration = Duration::from_secs(8);
/// A node is slow once it has been stalled for so much of the window, while its peers worked.
pub(super) const MAX_STALLED: Duration = Duration::from_secs(2);
/// A slow node is ready again, and counts as a voter, once it has passed its probes for this long.
const READY_DELAY: Duration = Duration::from_secs(3);
/// It gets shards again once it has passed them for this long. Only shards bring the load that made it slow, so a relapse doubles the time.
pub const SHARD_DELAY: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(300));

/// Where a node's work is held up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cause {
    Disk,
    Link,
    Store,
    Processor,
}

impl Cause {
    pub(crate) const ALL: [Self; 4] = [Self::Disk, Self::Link, Self::Store, Self::Processor];

    /// The name of the condition, and the value of the node's tag.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Disk => "slow-disk",
            Self::Link => "slow-link",
            Self::Store => "slow-store",
            Self::Processor => crate::types::tags::SLOW_PROCESSOR,
        }
    }

    /// The cause and the remedy.
    pub(super) fn explain(self) -> &'static str {
        match self {
            Self::Disk => "its disk is slow or hangs; check the disk, or replace the node",
            Self::Link => {
                "its link to the leader is slower than the writes; check its network, or replace the node"
            }
            Self::Store => {
                "the store of the entities fails or is slow for this node alone; check its connection to the store"
            }
            Self::Processor => {
                "its process is paused, or is slow to apply the log; check its CPU limit and swapping, and the program's `ReplicatedState`"
            }
        }
    }
}

#[derive(Default)]
pub(super) struct Verdict {
    /// When each recent stall ended, and its length.
    stalls: VecDeque<(Time, Duration)>,
    /// Set while the node is slow.
    cause: Option<Cause>,
    /// Since when a slow node has passed all its probes.
    well_since: Option<Time>,
    relapses: u32,
    recovered_at: Option<Time>,
}

impl Verdict {
    pub(super) fn cause(&self) -> Option<Cause> {
        self.cause
    }

    /// For how much of the window the node was stalled.
    pub(super) fn stalled(&self, now: Time) -> Duration {
        let recent = self.stalls.iter().filter(|(at, _)| now < *at + WINDOW);
        recent.map(|(_, length)| *length).sum()
    }

    /// Records a stall during which the peers worked.
    pub(super) fn record_stall(&mut self, now: Time, cause: Cause, length: Duration) {
        self.stalls.retain(|(at, _)| now < *at + WINDOW);
        self.stalls.push_back((now, length));
        if self.stalled(now) < MAX_STALLED {
            return;
        }
        self.stalls.clear();
        (self.cause, self.well_since) = (Some(cause), None);
        self.relapses = match self.recovered_at {
            Some(at) if now < at + SHARD_DELAY.max => self.relapses.saturating_add(1),
            _ => 0,
        };
    }

    /// Records the outcome of a slow node's probe of itself.
    pub(super) fn record_probe(&mut self, now: Time, has_passed: bool) {
        self.well_since = self.well_since.or(Some(now)).filter(|_| has_passed);
        let delay = match mutated(Mutant::SlowNodeReturnsAtOnce) {
            true => Duration::ZERO,
            false => self.shard_delay(),
        };
        if self.well_since.is_some_and(|since| now >= since + delay) {
            (self.cause, self.recovered_at) = (None, Some(now));
        }
    }

    pub(super) fn shard_delay(&self) -> Duration {
        SHARD_DELAY.doubled(self.relapses)
    }

    /// The effect of a slow node's condition.
    pub(super) fn effect(&self, now: Time) -> Effect {
        match (self.well_since, self.cause) {
            (Some(since), _) if now >= since + READY_DELAY => Effect::NoShards,
            (_, Some(Cause::Store)) => Effect::NotReady,
            _ => Effect::NoVote,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Time {
        Time::default() + Duration::from_secs(second)
    }

    fn stall(verdict: &mut Verdict, second: u64) -> Option<Cause> {
        verdict.record_stall(at(second), Cause::Disk, Duration::from_secs(1));
        verdict.cause()
    }

    /// Passes a probe each second. Returns the seconds until the node is well.
    fn recover(verdict: &mut Verdict, from: u64) -> Option<u64> {
        (0..400).find(|second| {
            verdict.record_probe(at(from + second), true);
            verdict.cause().is_none()
        })
    }

    #[test]
    fn m26_only_stalls_that_come_close_together_make_a_node_slow() {
        let verdict = &mut Verdict::default();
        assert_eq!([0, 8, 16].map(|second| stall(verdict, second)), [None; 3]);
        assert_eq!(stall(verdict, 23), Some(Cause::Disk));
    }

    #[test]
    fn m26_a_slow_node_must_stay_well_and_for_longer_after_each_relapse() {
        let verdict = &mut Verdict::default();
        let fall_ill =
            |verdict: &mut Verdict, second: u64| [0, 1].map(|more| stall(verdict, second + more));
        fall_ill(verdict, 0);
        verdict.record_probe(at(2), true);
        assert_eq!(verdict.effect(at(4)), Effect::NoVote);
        assert_eq!(verdict.effect(at(5)), Effect::NoShards);
        verdict.record_probe(at(9), false);
        assert_eq!(verdict.effect(at(9)), Effect::NoVote);
        assert_eq!(recover(verdict, 10), Some(10));
        fall_ill(verdict, 30);
        assert_eq!(recover(verdict, 40), Some(20));
        fall_ill(verdict, 400);
        assert_eq!(recover(verdict, 410), Some(10));
    }
}
