//! The failure of a run.

use std::fmt;
use std::time::Duration;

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

/// The result of a step: an error ends the run.
pub type Result<T = ()> = std::result::Result<T, Failure>;
