//! How long a program that has recovered must stay healthy before it gets shards again.

use std::time::{Duration, Instant};

use funk::Timing;

/// A program that is unhealthy for this long has lost its shards (rule M10).
const UNREADY_AFTER: Duration = Timing::auto().unready_after;
const WAITS: funk::internal::Backoff =
    funk::internal::Backoff::new(Duration::from_secs(2), Duration::from_secs(128));
/// From this failure on, even a quick restart has a backoff. That must exceed [`UNREADY_AFTER`], so that the shards move.
const CRASH_LOOP: u32 = 3;
/// Failures are forgotten when the program has been healthy for this long after its backoff.
const STABLE_AFTER: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Backoff {
    /// Recent outages in which the program exited or lost its shards.
    failures: u32,
    /// When the current outage began, and whether the program has exited during it.
    outage: Option<(Instant, bool)>,
    /// From when the program may own shards. `None` until it has been healthy once.
    until: Option<Instant>,
}

impl Backoff {
    pub(super) fn unhealthy(&mut self, now: Instant, has_exited: bool) {
        self.outage.get_or_insert((now, false)).1 |= has_exited;
    }

    /// Returns the remaining backoff.
    pub(super) fn healthy(&mut self, now: Instant) -> Duration {
        if let (Some((since, has_exited)), Some(until)) = (self.outage.take(), self.until) {
            if since >= until + STABLE_AFTER {
                self.failures = 0;
            }
            let is_long = now - since >= UNREADY_AFTER;
            self.failures += u32::from(has_exited || is_long);
            if is_long || since < until || (has_exited && self.failures >= CRASH_LOOP) {
                self.until = Some(now + WAITS.doubled(self.failures - 1));
            } else if has_exited {
                self.until = Some(now);
            }
        }
        self.until.get_or_insert(now).saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The backoff after each outage, in seconds. An outage is: seconds healthy before it, its seconds, whether it is an exit.
    fn backoffs(outages: &[(u64, u64, bool)]) -> Vec<u64> {
        let (mut backoff, mut now) = (Backoff::default(), Instant::now());
        backoff.unhealthy(now, true);
        now += STABLE_AFTER;
        assert_eq!(
            backoff.healthy(now),
            Duration::ZERO,
            "a slow start is no failure"
        );
        let after = |&(up, down, has_exited): &(u64, u64, bool)| {
            now += Duration::from_secs(up);
            backoff.unhealthy(now, has_exited);
            now += Duration::from_secs(down);
            backoff.healthy(now).as_secs()
        };
        outages.iter().map(after).collect()
    }

    #[test]
    fn a_crash_loop_loses_the_shards_for_longer_and_longer() {
        let found = backoffs(&[(10, 1, true); 9]);
        assert_eq!(found, [0, 0, 8, 16, 32, 64, 128, 128, 128]);
        assert!(Duration::from_secs(found[2]) > UNREADY_AFTER);
    }

    #[test]
    fn a_program_that_lost_its_shards_waits_and_its_backoff_restarts_when_it_stumbles() {
        assert_eq!(
            backoffs(&[(1, 5, false), (9, 5, true), (3, 1, false)]),
            [2, 4, 4]
        );
    }

    #[test]
    fn rare_restarts_and_short_spells_of_not_being_ready_cost_nothing() {
        assert_eq!(backoffs(&[(60, 1, true); 5]), [0; 5]);
        assert_eq!(backoffs(&[(1, 4, false); 5]), [0; 5]);
    }
}
