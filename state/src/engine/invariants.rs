//! The invariants of a [`Shard`], which builds with debug assertions check after its steps. Each part states its own beside its fields.

use funk::mutants::checks_invariants;

use super::Shard;

/// How many records, rows or jobs the checks visit for each step, on average.
const VISITS_PER_STEP: usize = 8;

/// Spreads the cost of a check that visits everything: small values are checked after each step, and large ones less often.
#[derive(Default)]
pub(super) struct Sampler {
    steps_to_skip: usize,
}

impl Sampler {
    /// Counts a step, and returns whether the check is due.
    pub(super) fn is_due(&mut self) -> bool {
        let is_due = self.steps_to_skip == 0 && checks_invariants();
        self.steps_to_skip = self.steps_to_skip.saturating_sub(1);
        is_due
    }

    pub(super) fn record_visits(&mut self, visits: usize) {
        self.steps_to_skip = visits / VISITS_PER_STEP;
    }
}

impl Shard {
    pub(super) fn check_invariants(&mut self) {
        if !self.sampler.is_due() {
            return;
        }
        let batches = &self.batches;
        assert!(
            self.epoch().is_some() || (self.slots.is_empty() && !batches.is_claimed()),
            "E5: a released shard keeps records or its claim"
        );
        for (batch, _) in &self.syncs {
            assert!(
                batches.is_outstanding(*batch),
                "E2: a caller waits for {batch:?}, which is durable or does not exist"
            );
        }
        let mut visits = self.syncs.len() + batches.check_invariants();
        visits += self.unsaved.check_invariants(batches);
        let mut bytes = 0;
        for (key, slot) in &self.slots {
            slot.check_invariants(key, batches);
            bytes += slot.bytes;
            visits += 1 + slot.waiters.len();
        }
        assert_eq!(self.bytes, bytes, "E1: the shard's size is out of date");
        self.sampler.record_visits(visits);
    }
}
