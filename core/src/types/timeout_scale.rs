//! [`TimeoutScale`]: one factor for all times of the protocol, so that they can follow the network and the disks.

use std::collections::VecDeque;
use std::time::Duration;

/// How much longer than given all times are, in hundredths.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TimeoutScale(u32);

/// The paces that are chosen. Each is so far from the next that they do not change with every packet.
pub(crate) const STEPS: [TimeoutScale; 12] = [
    TimeoutScale::FASTEST,
    TimeoutScale::GIVEN,
    TimeoutScale(150),
    TimeoutScale(200),
    TimeoutScale(300),
    TimeoutScale(400),
    TimeoutScale(600),
    TimeoutScale(800),
    TimeoutScale(1_200),
    TimeoutScale(1_600),
    TimeoutScale(2_400),
    TimeoutScale::SLOWEST,
];

impl TimeoutScale {
    /// Half of the times as they were given.
    pub const FASTEST: Self = Self(50);
    /// The times as they were given.
    pub const GIVEN: Self = Self(100);
    /// Where slower networks and disks are not followed any more.
    pub const SLOWEST: Self = Self(3_200);

    /// The fastest pace that holds where an answer takes this long, for heartbeats that are given this interval: one must be
    /// answered before the next is due. Half of the given times are for networks that need much less.
    pub fn holding(slowness: Duration, heartbeat: Duration) -> Self {
        let holds = |pace: &Self| match *pace {
            Self::FASTEST => slowness <= heartbeat / 8,
            pace => slowness <= pace.stretch(heartbeat),
        };
        STEPS.into_iter().find(holds).unwrap_or(Self::SLOWEST)
    }

    /// The pace of somebody whose heartbeats come at this interval instead of the given one.
    pub fn of(heartbeat: Duration, given: Duration) -> Self {
        let hundredths = (heartbeat.as_nanos() * 100).div_ceil(given.as_nanos().max(1));
        let bounded = hundredths.clamp(Self::FASTEST.0.into(), Self::SLOWEST.0.into());
        Self(bounded as u32)
    }

    /// The next slower one of those that are chosen.
    pub fn slower(self) -> Self {
        let slower = STEPS.into_iter().find(|step| *step > self);
        slower.unwrap_or(Self::SLOWEST)
    }

    /// The fastest of those that are chosen whose times are at least half as long.
    pub(crate) fn twice_as_fast(self) -> Self {
        let faster = STEPS.into_iter().find(|step| step.0 * 2 >= self.0);
        faster.unwrap_or(self)
    }

    /// A given time at this pace.
    pub fn stretch(self, span: Duration) -> Duration {
        match self {
            Self::GIVEN => span,
            Self(hundredths) => span * hundredths / 100,
        }
    }

    /// The given time that takes this long at this pace.
    pub fn shrink(self, span: Duration) -> Duration {
        match self {
            Self::GIVEN => span,
            Self(hundredths) => span * 100 / hundredths,
        }
    }

    pub(crate) fn hundredths(self) -> u32 {
        self.0
    }

    pub(crate) fn from_hundredths(hundredths: u32) -> Self {
        Self(hundredths.clamp(Self::FASTEST.0, Self::SLOWEST.0))
    }
}

/// As a factor: `2.5`.
impl std::fmt::Display for TimeoutScale {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        (f64::from(self.0) / 100.0).fmt(f)
    }
}

/// Spans that are looked at together.
const LATEST: usize = 5;
/// Fewer say nothing: one may be an exception.
const ENOUGH: usize = 3;

/// The latest spans of something that is measured again and again.
#[derive(Debug, Default)]
pub(crate) struct RecentDurations(VecDeque<Duration>);

impl RecentDurations {
    pub(crate) fn note(&mut self, span: Duration) {
        if self.0.len() == LATEST {
            self.0.pop_front();
        }
        self.0.push_back(span);
    }

    /// What most of them did not exceed; no time while there are too few.
    pub(crate) fn typical(&self) -> Duration {
        if self.0.len() < ENOUGH {
            return Duration::ZERO;
        }
        let mut sorted: Vec<_> = self.0.iter().copied().collect();
        sorted.sort_unstable();
        sorted[sorted.len() / 2]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_pace_holds_where_heartbeats_are_answered_in_time() {
        let holding = |slowness| TimeoutScale::holding(ms(slowness), ms(20));
        assert_eq!(holding(0), TimeoutScale::FASTEST);
        assert_eq!(holding(3), TimeoutScale::GIVEN);
        assert_eq!(holding(20), TimeoutScale::GIVEN);
        assert_eq!(holding(21), TimeoutScale(150));
        assert_eq!(holding(400), TimeoutScale(2_400));
        assert_eq!(holding(60_000), TimeoutScale::SLOWEST);
    }

    #[test]
    fn what_is_typical_does_not_change_with_an_exception() {
        let mut latest = RecentDurations::default();
        for (span, typical) in [(900, 0), (5, 0), (6, 6), (900, 900), (7, 7), (5, 6), (5, 6)] {
            latest.note(ms(span));
            assert_eq!(latest.typical(), ms(typical), "{latest:?}");
        }
    }

    #[test]
    fn a_pace_is_known_by_its_heartbeats() {
        for pace in STEPS {
            assert_eq!(TimeoutScale::of(pace.stretch(ms(20)), ms(20)), pace);
            assert_eq!(pace.shrink(pace.stretch(ms(60))), ms(60));
        }
        assert_eq!(
            TimeoutScale::of(Duration::MAX, ms(20)),
            TimeoutScale::SLOWEST
        );
        assert_eq!(TimeoutScale::GIVEN.slower(), TimeoutScale(150));
        assert_eq!(TimeoutScale::SLOWEST.slower(), TimeoutScale::SLOWEST);
    }
}
