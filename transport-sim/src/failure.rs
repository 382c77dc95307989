//! The failure of a run.

use std::fmt;
use std::time::Duration;

use crate::runner::recording;

/// Why a run ended early.
#[derive(Debug)]
pub struct Failure {
    /// The seed of the run, which repeats it.
    pub seed: u64,
    /// When it ended, in simulated time since the beginning.
    pub at: Duration,
    /// What went wrong.
    pub reason: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, at, reason } = self;
        write!(f, "seed {seed}, at {at:?}: {reason}")
    }
}

impl std::error::Error for Failure {}

/// Lets `?` pass on the errors of [`inject`](crate::SimCluster::inject) and [`History::check`](crate::History::check). The seed and the
/// time are those of the run that is being recorded, and otherwise zero.
impl From<String> for Failure {
    fn from(reason: String) -> Self {
        let (seed, at) = recording::with(|run| (run.seed, run.now)).unwrap_or_default();
        Self { seed, at, reason }
    }
}

/// The result of a step: an error ends the run.
pub type Result<T = ()> = std::result::Result<T, Failure>;
