//! Many schedules of the engine simulator.

use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

use funk_sim::runner::Sweep;

use crate::engine_world::{Failure, Outcome, run};
use crate::tally::Tally;

/// Runs the schedules of these seeds.
pub fn sweep(sweep: &Sweep) -> Report {
    let report = Mutex::new(Report::default());
    let took = sweep.each(|seed| {
        let result = run(seed, false);
        report.lock().expect("no panic while locked").add(result)
    });
    let mut report = report.into_inner().expect("no panic while locked");
    report.failures.sort_by_key(|failure| failure.seed);
    report.took = took;
    report
}

/// What came of many schedules.
#[derive(Debug, Default)]
pub struct Report {
    /// Situations reached.
    pub tally: Tally,
    /// Schedules that held.
    pub held: u64,
    /// Those that did not.
    pub failures: Vec<Failure>,
    /// Simulated time of those that held.
    pub simulated: Duration,
    /// Events of those that held.
    pub events: u64,
    /// Longest recovery.
    pub slowest: Duration,
    /// Wall time.
    pub took: Duration,
}

impl Report {
    /// Whether it held.
    fn add(&mut self, result: Result<Outcome, Box<Failure>>) -> bool {
        let held = result.is_ok();
        match result {
            Ok(outcome) => {
                self.tally.merge(&outcome.tally);
                self.held += 1;
                self.simulated += outcome.simulated;
                self.events += outcome.events;
                self.slowest = self.slowest.max(outcome.recovered_in);
            }
            Err(failure) => self.failures.push(*failure),
        }
        held
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.tally)?;
        self.failures
            .iter()
            .try_for_each(|failure| writeln!(f, "{failure}"))?;
        let speed = self.simulated.as_secs_f64() / self.took.as_secs_f64().max(1e-9);
        write!(
            f,
            "{} schedules held, {} failed; {:.0} s simulated in {:.1} s ({speed:.0}x), {} events, slowest recovery {:?}",
            self.held,
            self.failures.len(),
            self.simulated.as_secs_f64(),
            self.took.as_secs_f64(),
            self.events,
            self.slowest
        )
    }
}
