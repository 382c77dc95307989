//! Time as the engine sees it: a reading of the node's lease clock.

use std::fmt;
use std::ops::{Add, Sub};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A reading of one node's lease clock, in nanoseconds since an arbitrary origin.
///
/// The clock counts suspended time (rule L0). Readings of different nodes cannot be compared; that is
/// why a lease is granted against the stamp that its holder took (rule L1).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Time(pub u64);

impl Time {
    /// The first later time that is a whole number of intervals from the clock's origin. Timers that are set this way fire
    /// together.
    pub(crate) fn next_multiple_of(self, interval: Duration) -> Self {
        let interval = (interval.as_nanos() as u64).max(1);
        Self((self.0 - self.0 % interval).saturating_add(interval))
    }

    /// The time that has passed since `earlier`, or zero if `earlier` is later.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Time {
    type Output = Time;
    fn add(self, duration: Duration) -> Time {
        Time(
            self.0
                .saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)),
        )
    }
}

impl Sub<Duration> for Time {
    type Output = Time;
    fn sub(self, duration: Duration) -> Time {
        Time(
            self.0
                .saturating_sub(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)),
        )
    }
}

impl fmt::Debug for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.6}s", self.0 as f64 / 1e9)
    }
}
