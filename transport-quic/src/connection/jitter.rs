//! Estimates how much a path's round trip varies by itself (rule R9).
//!
//! A connection's own queue changes the round trip only in the same direction as the bytes in flight, and at most in proportion.
//! Any further change from one round to the next is jitter.

use std::collections::VecDeque;
use std::time::Duration;

/// How many changes are remembered.
const ROUNDS: usize = 16;

#[derive(Clone, Debug, Default)]
pub(super) struct Jitter {
    /// The bytes in flight and the round trip of the previous round.
    previous: Option<(u64, Duration)>,
    /// The latest changes that the bytes in flight do not explain, oldest first.
    changes: VecDeque<Duration>,
}

impl Jitter {
    pub(super) fn record(&mut self, in_flight: u64, round_trip: Duration) {
        let Some((before, unchanged)) = self.previous.replace((in_flight, round_trip)) else {
            return;
        };
        let proportional = unchanged.mul_f64(in_flight as f64 / before.max(1) as f64);
        let explained = round_trip.clamp(unchanged.min(proportional), unchanged.max(proportional));
        if self.changes.len() == ROUNDS {
            self.changes.pop_front();
        }
        self.changes.push_back(round_trip.abs_diff(explained));
    }

    /// The delay that most rounds do not exceed without a queue. A few changes do not count: a stall, or a new route, is no jitter.
    pub(super) fn estimate(&self) -> Duration {
        let mut changes = [Duration::ZERO; ROUNDS];
        for (slot, change) in changes.iter_mut().zip(&self.changes) {
            *slot = *change;
        }
        changes.sort_unstable_by(|a, b| b.cmp(a));
        // A change is measured from a typical round, and a delay from the shortest one.
        2 * changes[self.changes.len() / 4]
    }
}
