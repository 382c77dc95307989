//! Limits the bulk that is in flight, and its share of the time (rule T3). Both ends of a stream count the same bytes.

use crate::node::Node;
use crate::runtime::Environment;
use crate::testing::mutants::{Mutant, mutated};
use crate::types::time::Time;

/// The state that is sent between two confirmations.
const WINDOW_BYTES: usize = 1 << 20;

pub(super) struct Pace {
    /// What is left of the window.
    left: usize,
    window_started_at: Time,
    /// Later pauses could make the preparation time out.
    pauses_until: Time,
}

impl Pace {
    pub(super) fn of_bulk(node: &Node) -> Self {
        let now = node.environment.now();
        Self {
            left: WINDOW_BYTES,
            window_started_at: now,
            pauses_until: now + node.moves.prepare_timeout / 3,
        }
    }

    /// For the final state, for which requests wait.
    pub(super) fn unlimited() -> Self {
        Self {
            left: usize::MAX,
            window_started_at: Time::default(),
            pauses_until: Time::default(),
        }
    }

    pub(super) fn next_piece(&self, bytes_left: usize) -> usize {
        self.left.min(bytes_left)
    }

    /// Counts bytes, and returns whether the receiver must confirm them.
    pub(super) fn fills_window(&mut self, bytes: usize) -> bool {
        self.left -= bytes;
        let is_full = self.left == 0;
        if is_full {
            self.left = WINDOW_BYTES;
        }
        is_full
    }

    /// Waits as long as the confirmed window took.
    pub(super) async fn pause(&mut self, environment: &Environment) {
        let now = environment.now();
        let pause = now
            .since(self.window_started_at)
            .min(self.pauses_until.since(now));
        if !pause.is_zero() && !mutated(Mutant::BulkUnpaced) {
            environment.sleep(pause).await;
        }
        self.window_started_at = environment.now();
    }
}
