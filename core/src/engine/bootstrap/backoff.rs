//! When to repeat a message whose effect has not been seen.

use std::time::Duration;

use crate::types::time::Time;
use crate::types::timing::Timing;

/// Due at once, then at doubling intervals from a ping interval up to a gossip probe interval.
#[derive(Clone, Copy, Debug)]
pub(super) struct Backoff {
    next: Time,
    delay: Duration,
    first: Duration,
    last: Duration,
}

impl Backoff {
    pub(super) fn new(timing: &Timing, now: Time) -> Self {
        Self {
            next: now,
            delay: timing.ping,
            first: timing.ping,
            last: timing.gossip_probe.max(timing.ping),
        }
    }

    /// Plans the next time, if one is due now; whether it was.
    pub(super) fn fire(&mut self, now: Time) -> bool {
        if now < self.next {
            return false;
        }
        self.next = now + self.delay;
        self.delay = (self.delay * 2).min(self.last);
        true
    }

    /// Due at once again.
    pub(super) fn reset(&mut self, now: Time) {
        self.next = now;
        self.delay = self.first;
    }

    pub(super) fn next(&self) -> Time {
        self.next
    }
}
