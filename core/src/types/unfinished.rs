//! The node's unfinished commits and loads, and for how long they have made no progress (rule M26).
//!
//! Time is counted in ticks of a task on the application's runtime. So a runtime that is busy or blocked does not look like a stall.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::types::sync::lock;

/// The shortest time between two ticks.
pub(crate) const TICK: Duration = Duration::from_millis(250);
/// A failure continues an earlier one if it follows within so many ticks. The slowest retries come once a second.
const RETRY_TICKS: u64 = 5;

/// What a commit or a load waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Work {
    /// The leader's response to a proposal.
    Proposal,
    /// This node's copy of the log, which lacks a committed entry.
    Apply,
    /// A read of this node's disk.
    DiskRead,
    /// An external store.
    Store,
}

/// The unfinished work of one node. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Tracker(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    tick: u64,
    lanes: [Lane; 4],
}

/// All work of one kind.
#[derive(Default)]
struct Lane {
    /// The number of unfinished operations, by the tick in which they began.
    in_flight: BTreeMap<u64, usize>,
    succeeded_at: u64,
    /// The operations that have failed or were abandoned since the last success: when the first began, and when the last ended.
    failures: Option<(u64, u64)>,
}

/// One unfinished operation. Dropping it counts as a failure, unless [`succeed`](Self::succeed) was called.
#[must_use]
pub struct Unfinished {
    tracker: Tracker,
    work: Work,
    began: u64,
    has_succeeded: bool,
}

impl Lane {
    fn recent_failures(&self, tick: u64) -> Option<(u64, u64)> {
        self.failures.filter(|(_, last)| tick <= last + RETRY_TICKS)
    }
}

impl Tracker {
    pub(crate) fn begin(&self, work: Work) -> Unfinished {
        let mut state = lock(&self.0);
        let began = state.tick;
        let in_flight = &mut state.lanes[work as usize].in_flight;
        *in_flight.entry(began).or_default() += 1;
        Unfinished {
            tracker: self.clone(),
            work,
            began,
            has_succeeded: false,
        }
    }

    pub(crate) fn tick(&self) {
        lock(&self.0).tick += 1;
    }

    /// For how long this work has at least been waiting, or failing.
    pub(crate) fn delay(&self, work: Work) -> Duration {
        let state = lock(&self.0);
        let (tick, lane) = (state.tick, &state.lanes[work as usize]);
        let mut oldest = lane.in_flight.keys().next().copied();
        if work == Work::Proposal {
            // Thousands of proposals may queue on a healthy node, so only the time without any success counts.
            oldest = oldest.map(|began| began.max(lane.succeeded_at));
        }
        let ticks = match (oldest, lane.recent_failures(tick)) {
            (Some(began), Some((first, _))) => tick - began.min(first),
            (Some(began), None) => tick - began,
            (None, Some((first, last))) => last - first,
            (None, None) => 0,
        };
        // The first tick may have come right after the operation began.
        TICK.saturating_mul(u32::try_from(ticks.saturating_sub(1)).unwrap_or(u32::MAX))
    }
}

impl Unfinished {
    /// Ends the operation as a success.
    pub fn succeed(mut self) {
        self.has_succeeded = true;
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        let mut state = lock(&self.tracker.0);
        let tick = state.tick;
        let lane = &mut state.lanes[self.work as usize];
        let count = lane.in_flight.entry(self.began).or_default();
        *count -= 1;
        if *count == 0 {
            lane.in_flight.remove(&self.began);
        }
        if self.has_succeeded {
            (lane.succeeded_at, lane.failures) = (tick, None);
        } else {
            let earlier = lane.recent_failures(tick).map(|(first, _)| first);
            let first = earlier.unwrap_or(self.began.max(lane.succeeded_at));
            lane.failures = Some((first, tick));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advance(tracker: &Tracker, ticks: u32) {
        (0..ticks).for_each(|_| tracker.tick());
    }

    #[test]
    fn m26_a_queue_of_proposals_that_moves_is_no_stall_but_a_read_that_hangs_is() {
        let tracker = Tracker::default();
        let _old = [Work::Proposal, Work::DiskRead].map(|work| tracker.begin(work));
        for _ in 0..9 {
            tracker.tick();
            tracker.begin(Work::Proposal).succeed();
            tracker.begin(Work::DiskRead).succeed();
        }
        assert_eq!(tracker.delay(Work::Proposal), Duration::ZERO);
        assert_eq!(tracker.delay(Work::DiskRead), 8 * TICK);
        assert_eq!(tracker.delay(Work::Store), Duration::ZERO);
    }

    #[test]
    fn m26_repeated_failures_add_up_and_a_single_one_does_not() {
        let tracker = Tracker::default();
        drop(tracker.begin(Work::Store));
        advance(&tracker, 5);
        assert_eq!(tracker.delay(Work::Store), Duration::ZERO);
        drop(tracker.begin(Work::Store));
        advance(&tracker, 4);
        drop(tracker.begin(Work::Store));
        assert_eq!(tracker.delay(Work::Store), 8 * TICK);
        advance(&tracker, 6);
        assert_eq!(tracker.delay(Work::Store), Duration::ZERO);
        drop(tracker.begin(Work::Store));
        advance(&tracker, 5);
        let retry = tracker.begin(Work::Store);
        assert_eq!(tracker.delay(Work::Store), 4 * TICK);
        retry.succeed();
        assert_eq!(tracker.delay(Work::Store), Duration::ZERO);
    }
}
