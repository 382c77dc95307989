//! Limits how often a warning is logged that each request or connection may cause.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use funk::internal::lock;

/// Shortest time between two lines.
const INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Throttle(Mutex<State>);

#[derive(Default)]
struct State {
    logged_at: Option<Instant>,
    occurrences: u64,
}

impl Throttle {
    /// Counts an occurrence. If a line is due, returns the number of occurrences since the previous line.
    pub(crate) fn count(&self) -> Option<u64> {
        let mut state = lock(&self.0);
        state.occurrences += 1;
        if state.logged_at.is_some_and(|at| at.elapsed() < INTERVAL) {
            return None;
        }
        state.logged_at = Some(Instant::now());
        Some(std::mem::take(&mut state.occurrences))
    }
}
