//! [`TimeoutScale`]: one factor for the protocol's timeouts and intervals, which adapts them to the network and the disks.

use std::collections::VecDeque;
use std::time::Duration;

/// The factor applied to the configured timing, in hundredths.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TimeoutScale(u32);

/// The scales that a node chooses from. They are far enough apart that jitter does not change the choice.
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
    /// Half of the configured timing.
    pub const FASTEST: Self = Self(50);
    /// The configured timing.
    pub const GIVEN: Self = Self(100);
    /// The upper limit: slower networks and disks are not adapted to.
    pub const SLOWEST: Self = Self(3_200);
    /// The scale of a cluster that is not used (rule L9).
    pub(crate) const IDLE: Self = Self(800);
    /// The scale of its leader's pings and heartbeats, if responses are fast.
    pub(crate) const IDLE_INTERVALS: Self = Self(1_000);

    /// The smallest scale at which a heartbeat is acknowledged before the next is due, given the response time `slowness` and
    /// the configured `heartbeat` interval. [`FASTEST`](Self::FASTEST) requires a much larger margin.
    pub fn holding(slowness: Duration, heartbeat: Duration) -> Self {
        let holds = |scale: &Self| match *scale {
            Self::FASTEST => slowness <= heartbeat / 8,
            scale => slowness <= scale.stretch(heartbeat),
        };
        STEPS.into_iter().find(holds).unwrap_or(Self::SLOWEST)
    }

    /// The scale of a peer that sends heartbeats at the interval `heartbeat` where `given` is configured.
    pub fn of(heartbeat: Duration, given: Duration) -> Self {
        let hundredths = (heartbeat.as_nanos() * 100).div_ceil(given.as_nanos().max(1));
        let bounded = hundredths.clamp(Self::FASTEST.0.into(), Self::SLOWEST.0.into());
        Self(bounded as u32)
    }

    /// The next larger step.
    pub fn slower(self) -> Self {
        let slower = STEPS.into_iter().find(|step| *step > self);
        slower.unwrap_or(Self::SLOWEST)
    }

    /// The smallest step that is at least half of this scale.
    pub(crate) fn twice_as_fast(self) -> Self {
        let faster = STEPS.into_iter().find(|step| step.0 * 2 >= self.0);
        faster.unwrap_or(self)
    }

    /// Scales a configured duration.
    pub fn stretch(self, duration: Duration) -> Duration {
        match self {
            Self::GIVEN => duration,
            Self(hundredths) => duration * hundredths / 100,
        }
    }

    /// The inverse of [`stretch`](Self::stretch).
    pub fn shrink(self, duration: Duration) -> Duration {
        match self {
            Self::GIVEN => duration,
            Self(hundredths) => duration * 100 / hundredths,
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

/// Number of samples that are kept.
const MAX_SAMPLES: usize = 5;
/// With fewer samples, one outlier would decide the median.
const MIN_SAMPLES: usize = 3;

/// The latest samples of a repeated measurement.
#[derive(Debug, Default)]
pub(crate) struct RecentDurations(VecDeque<Duration>);

impl RecentDurations {
    pub(crate) fn note(&mut self, duration: Duration) {
        if self.0.len() == MAX_SAMPLES {
            self.0.pop_front();
        }
        self.0.push_back(duration);
    }

    /// The latest, or zero if there is none.
    pub(crate) fn last(&self) -> Duration {
        self.0.back().copied().unwrap_or_default()
    }

    /// The median, or zero while there are too few samples.
    pub(crate) fn typical(&self) -> Duration {
        if self.0.len() < MIN_SAMPLES {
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
        for (duration, typical) in [(900, 0), (5, 0), (6, 6), (900, 900), (7, 7), (5, 6), (5, 6)] {
            latest.note(ms(duration));
            assert_eq!(latest.typical(), ms(typical), "{latest:?}");
        }
    }

    #[test]
    fn a_pace_is_known_by_its_heartbeats() {
        for scale in STEPS {
            assert_eq!(TimeoutScale::of(scale.stretch(ms(20)), ms(20)), scale);
            assert_eq!(scale.shrink(scale.stretch(ms(60))), ms(60));
        }
        assert_eq!(
            TimeoutScale::of(Duration::MAX, ms(20)),
            TimeoutScale::SLOWEST
        );
        assert_eq!(TimeoutScale::GIVEN.slower(), TimeoutScale(150));
        assert_eq!(TimeoutScale::SLOWEST.slower(), TimeoutScale::SLOWEST);
    }
}
