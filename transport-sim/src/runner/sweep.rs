//! Many seeds on all cores.

use std::num::NonZero;
use std::ops::Range;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Parses the seeds `A..B`, without B, or a single seed.
///
/// # Errors
///
/// If the text is neither, or the range is empty.
pub fn parse_seeds(text: &str) -> Result<Range<u64>, String> {
    let parse = || match text.split_once("..") {
        Some((start, end)) => Some(start.parse().ok()?..end.parse().ok()?),
        None => {
            let seed: u64 = text.parse().ok()?;
            Some(seed..seed.checked_add(1)?)
        }
    };
    parse()
        .filter(|seeds| !seeds.is_empty())
        .ok_or_else(|| format!("{text:?} names no seed: use one number, or A..B with A below B"))
}

/// Seeds that begin in ascending order, on several threads. Each runs on one thread.
#[derive(Clone, Debug)]
#[must_use]
pub struct Sweep {
    seeds: Range<u64>,
    threads: usize,
    stops_at_failure: bool,
    budget: Option<Duration>,
}

impl Sweep {
    /// All of these seeds, with a thread for each core.
    pub fn new(seeds: Range<u64>) -> Self {
        Self {
            seeds,
            threads: std::thread::available_parallelism().map_or(1, NonZero::get),
            stops_at_failure: false,
            budget: None,
        }
    }

    /// Sets the number of threads. There is at least one.
    pub fn threads(self, threads: usize) -> Self {
        Self { threads, ..self }
    }

    /// Sets whether no seed begins after one has failed.
    pub fn stop_at_failure(self, stops_at_failure: bool) -> Self {
        Self {
            stops_at_failure,
            ..self
        }
    }

    /// Sets the real time after which no seed begins. The first always runs.
    pub fn budget(self, budget: Option<Duration>) -> Self {
        Self { budget, ..self }
    }

    /// The seeds.
    pub fn seeds(&self) -> Range<u64> {
        self.seeds.clone()
    }

    /// Calls `holds` for each seed, and returns the real time that all took.
    ///
    /// # Panics
    ///
    /// If `holds` does.
    #[allow(clippy::disallowed_methods, reason = "it is no part of any run")]
    pub fn each(&self, holds: impl Fn(u64) -> bool + Sync) -> Duration {
        let (seeds, is_stopped) = (Mutex::new(self.seeds()), AtomicBool::new(false));
        let began = Instant::now();
        let next = || {
            let is_late = self.budget.is_some_and(|budget| began.elapsed() >= budget);
            let mut seeds = seeds.lock().unwrap_or_else(PoisonError::into_inner);
            if is_late && *seeds != self.seeds || is_stopped.load(Ordering::Relaxed) {
                return None;
            }
            seeds.next()
        };
        let work = || {
            while let Some(seed) = next() {
                if !holds(seed) && self.stops_at_failure {
                    is_stopped.store(true, Ordering::Relaxed);
                }
            }
        };
        std::thread::scope(|scope| {
            let threads = self.seeds().take(self.threads.max(1));
            let threads: Vec<_> = threads.map(|_| scope.spawn(work)).collect();
            for thread in threads {
                thread.join().unwrap_or_else(|panic| resume_unwind(panic));
            }
        });
        began.elapsed()
    }

    /// Returns the lowest seed for which `failure` finds one, whatever the number of threads.
    pub fn first_failure<T: Send>(
        &self,
        failure: impl Fn(u64) -> Option<T> + Sync,
    ) -> Option<(u64, T)> {
        let failed = Mutex::new(Vec::new());
        // All lower seeds have begun when one fails, and they run to their end.
        self.clone().stop_at_failure(true).each(|seed| {
            let Some(failure) = failure(seed) else {
                return true;
            };
            let mut failed = failed.lock().unwrap_or_else(PoisonError::into_inner);
            failed.push((seed, failure));
            false
        });
        let failed = failed.into_inner().unwrap_or_else(PoisonError::into_inner);
        failed.into_iter().min_by_key(|(seed, _)| *seed)
    }
}
