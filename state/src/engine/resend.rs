//! Whether a batch is sent again after its commit has failed (rule E5a).

use std::time::Duration;

use funk::time::Time;

use super::Committed;
use super::health::OUTAGE_TIMEOUT;
use crate::mutants::{Mutant, mutated};

/// How long a batch is sent again that was certainly not applied.
const RETRY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a batch is sent again that may have been applied: the default deadline of an HTTP request.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a batch may still fail after [`OUTAGE_TIMEOUT`] while other requests succeed. A database with a full disk serves reads.
const MAX_LONE_FAILURES: u32 = 3;

/// The history of a batch in flight.
#[derive(Default)]
pub(crate) struct Resend {
    first_failure: Option<Time>,
    is_in_doubt: bool,
    lone_failures: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Next {
    /// Call [`Shard::committed`](super::Shard::committed) with this outcome.
    Report(Committed),
    Send,
    /// Call [`Shard::set_aside`](super::Shard::set_aside), and send it again if a caller still waits for it.
    SetAside,
}

impl Resend {
    /// Whether a copy that was sent earlier may have been applied, or may be later.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }

    /// The outcome to report if the batch is not sent again.
    pub(crate) fn failure(&self) -> Committed {
        match self.is_in_doubt {
            true => Committed::Unknown,
            false => Committed::NotApplied,
        }
    }

    /// `outcome` is that of the latest copy. `is_down`: all requests to the store fail.
    pub(crate) fn next(&mut self, outcome: Committed, is_down: bool, now: Time) -> Next {
        match outcome {
            // A successor's claim has replaced the fence that would tell.
            Committed::Rejected if self.is_in_doubt => return Next::Report(Committed::Unknown),
            Committed::Applied | Committed::Rejected => return Next::Report(outcome),
            Committed::Unknown => self.is_in_doubt = true,
            Committed::NotApplied => {}
        }
        let failing_for = now.since(*self.first_failure.get_or_insert(now));
        self.lone_failures += u32::from(failing_for >= OUTAGE_TIMEOUT && !is_down);
        match self.is_in_doubt {
            _ if mutated(Mutant::DoubtNotSettled) => Next::Report(self.failure()),
            false if failing_for < RETRY_TIMEOUT => Next::Send,
            true if failing_for < OUTAGE_TIMEOUT => Next::Send,
            true if failing_for < SETTLE_TIMEOUT && self.lone_failures <= MAX_LONE_FAILURES => {
                Next::SetAside
            }
            _ => Next::Report(self.failure()),
        }
    }
}

#[cfg(test)]
mod tests {
    use Committed::*;
    use Next::*;

    use super::*;

    fn last(is_down: bool, outcomes: &[(u64, Committed)]) -> Next {
        let (mut resend, at) = (Resend::default(), |ms| {
            Time::default() + Duration::from_millis(ms)
        });
        let steps = outcomes
            .iter()
            .map(|&(ms, outcome)| resend.next(outcome, is_down, at(ms)));
        Vec::from_iter(steps).pop().unwrap()
    }

    #[test]
    fn e5a_a_doubt_outlasts_later_failures_and_rejections() {
        assert_eq!(last(true, &[(0, NotApplied), (499, NotApplied)]), Send);
        let gives_up = [(0, NotApplied), (500, NotApplied)];
        assert_eq!(last(true, &gives_up), Report(NotApplied));
        assert_eq!(last(true, &[(0, Rejected)]), Report(Rejected));
        assert_eq!(last(true, &[(0, Unknown), (1, Rejected)]), Report(Unknown));
        assert_eq!(last(true, &[(0, Unknown), (2_000, NotApplied)]), SetAside);
        let too_late = [(0, Unknown), (30_000, NotApplied)];
        assert_eq!(last(true, &too_late), Report(Unknown));
    }

    #[test]
    fn e5a_a_batch_that_fails_alone_does_not_block_its_shard_for_long() {
        let failures = [0, 2_000, 2_250, 2_500, 2_750].map(|ms| (ms, Unknown));
        assert_eq!(last(true, &failures), SetAside);
        assert_eq!(last(false, &failures), Report(Unknown));
    }
}
