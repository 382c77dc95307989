//! Retransmission backoff for bootstrap messages.

use std::time::Duration;

use crate::types::backoff;
use crate::types::time::Time;
use crate::types::timing::Timing;

/// Fires immediately, then at intervals that double from the ping interval up to the gossip probe interval.
#[derive(Clone, Copy, Debug)]
pub(super) struct Backoff {
    next: Time,
    delay: Duration,
    waits: backoff::Backoff,
}

impl Backoff {
    pub(super) fn new(timing: &Timing, now: Time) -> Self {
        Self {
            next: now,
            delay: timing.ping,
            waits: backoff::Backoff::new(timing.ping, timing.gossip_probe.max(timing.ping)),
        }
    }

    /// Returns whether a retransmission is due, and if so schedules the next one.
    pub(super) fn fire(&mut self, now: Time) -> bool {
        if now < self.next {
            return false;
        }
        self.next = now + self.delay;
        self.delay = self.waits.after(self.delay);
        true
    }

    /// Restarts the backoff, so that it fires immediately.
    pub(super) fn reset(&mut self, now: Time) {
        self.next = now;
        self.delay = self.waits.first;
    }

    pub(super) fn next(&self) -> Time {
        self.next
    }
}
