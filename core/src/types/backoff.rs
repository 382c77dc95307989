//! [`Backoff`]: waits that double up to a limit.

use std::time::Duration;

/// The first and the longest wait between two attempts. It reads no clock, so the engines and the simulator can use it.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// The wait after the first failure.
    pub first: Duration,
    /// The longest wait.
    pub max: Duration,
}

impl Backoff {
    /// Waits from `first` up to `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max }
    }

    /// The wait that follows this one. The first wait follows zero.
    pub fn after(self, wait: Duration) -> Duration {
        wait.saturating_mul(2).max(self.first).min(self.max)
    }

    /// The first wait, doubled so many times.
    pub fn doubled(self, times: u32) -> Duration {
        self.first
            .saturating_mul(2_u32.saturating_pow(times))
            .min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_the_limit_and_never_overflow() {
        let backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        let mut wait = Duration::ZERO;
        for (times, seconds) in (0..).zip([1, 2, 4, 5, 5]) {
            wait = backoff.after(wait);
            assert_eq!((wait.as_secs(), backoff.doubled(times)), (seconds, wait));
        }
        assert_eq!(backoff.after(Duration::MAX), backoff.max);
        assert_eq!(backoff.doubled(u32::MAX), backoff.max);
    }
}
