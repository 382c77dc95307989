//! [`Runner`]: finds the lowest seed that fails or does not repeat, and shrinks its faults.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use funk::NodeId;
use funk_history::panics::{self, LOCATION_PREFIX, Recorder};

use super::timeline::Timeline;
use super::{Divergence, Report, Sweep, parse_seeds};
use crate::cluster::node_name;
use crate::{Failure, Faults};

pub(super) const SEEDS_VARIABLE: &str = "FUNK_SIM_SEEDS";
pub(super) const FAULTS_VARIABLE: &str = "FUNK_SIM_FAULTS";
/// One of this many seeds runs twice.
const REPEAT_INTERVAL: u64 = 10;
const NOT_REPEATABLE: &str = "two runs of this seed differ. The usual causes are the order of a `HashMap`, `SystemTime`, `Instant`, `rand`, \
                              real sockets, threads, and a `static`. Take time and random numbers from `Environment::current()`.";

/// Runs a simulation for each of many seeds, on all cores, with other [`Faults`] for each.
///
/// Every tenth seed, and each that fails, runs twice, and fails if the two runs differ. Of the lowest seed that fails, the runner
/// removes the faults that the failure does not need, and writes a timeline. If one step of a simulation takes a minute, the
/// process exits: see [`Watchdog`](super::Watchdog).
///
/// | variable | effect |
/// | --- | --- |
/// | `FUNK_SIM_SEEDS` | runs the seeds `A..B` instead; a single seed is replayed, and prints its timeline |
/// | `FUNK_SIM_FAULTS` | injects this [list](Faults) instead of each seed's |
/// | `FUNK_LOG` | chooses the logs in the timeline, as `RUST_LOG` does; by default the program's own, from the level `info` |
///
/// ```no_run
/// use std::time::Duration;
/// use funk_sim::runner::Runner;
/// use funk_sim::{SimCluster, SimulationConfig};
///
/// let outcome = Runner::new(0..100).run(|trial| {
///     let mut sim = SimCluster::new(&SimulationConfig::new(trial.seed), |builder, _node| {
///         builder.bootstrap_expect(3).shards(16) // and .service(..)
///     });
///     sim.start_many(trial.nodes.into());
///     assert!(sim.run_until_operational(Duration::from_secs(10))?);
///     sim.inject(&trial.faults, trial.fault_duration).unwrap();
///     sim.run_for(trial.fault_duration)?;
///     assert!(sim.run_until_operational(Duration::from_secs(30))?);
///     Ok(sim.fingerprint())
/// });
/// outcome.unwrap();
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Runner {
    seeds: Range<u64>,
    is_replay: bool,
    faults: Option<Faults>,
    nodes: u8,
    fault_duration: Duration,
}

/// What one run is to simulate.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Trial {
    /// For the [`SimulationConfig`](crate::SimulationConfig).
    pub seed: u64,
    /// For [`start_many`](crate::SimCluster::start_many).
    pub nodes: u8,
    /// For [`inject`](crate::SimCluster::inject).
    pub faults: Faults,
    /// When the faults end.
    pub fault_duration: Duration,
}

type Test<'a> = dyn Fn(&Trial) -> crate::Result<u64> + Sync + 'a;

/// A run that has ended, with its fingerprint or its failure.
struct Run {
    result: crate::Result<u64>,
    timeline: Timeline,
}

struct Finding {
    failure: Failure,
    timeline: Timeline,
    is_repeatable: bool,
}

impl Runner {
    /// Runs these seeds, unless the variables choose others, with five seconds of faults of three nodes.
    ///
    /// # Panics
    ///
    /// If a variable is invalid, or there is no seed.
    #[track_caller]
    pub fn new(seeds: Range<u64>) -> Self {
        assert!(!seeds.is_empty(), "there is no seed in {seeds:?}");
        // A CI system gives an input that was left out as an empty text.
        let chosen = variable(SEEDS_VARIABLE, |text| {
            (!text.is_empty()).then(|| parse_seeds(text)).transpose()
        });
        let chosen = chosen.flatten();
        Self {
            is_replay: chosen.as_ref().is_some_and(|it| it.end - it.start == 1),
            seeds: chosen.unwrap_or(seeds),
            faults: variable(FAULTS_VARIABLE, str::parse),
            nodes: 3,
            fault_duration: Duration::from_secs(5),
        }
    }

    /// Sets the number of nodes, which are named `n1`, `n2` and so on.
    ///
    /// # Panics
    ///
    /// If it is zero.
    #[track_caller]
    pub fn nodes(self, nodes: u8) -> Self {
        assert!(nodes > 0, "a cluster needs at least one node");
        Self { nodes, ..self }
    }

    /// Sets for how long faults happen.
    pub fn fault_duration(self, fault_duration: Duration) -> Self {
        Self {
            fault_duration,
            ..self
        }
    }

    /// Injects these faults instead of each seed's. They are not shrunk.
    pub fn faults(self, faults: Faults) -> Self {
        Self {
            faults: Some(faults),
            ..self
        }
    }

    /// Calls `test` for each run. It returns the run's [fingerprint](crate::SimCluster::fingerprint), or fails by an error or a panic.
    ///
    /// # Errors
    ///
    /// The report of the lowest seed that fails.
    pub fn run(
        &self,
        test: impl Fn(&Trial) -> crate::Result<u64> + Sync,
    ) -> Result<(), Box<Report>> {
        self.search(&test)
    }

    fn search(&self, test: &Test<'_>) -> Result<(), Box<Report>> {
        let simulated_ms = AtomicU64::new(0);
        let sweep = Sweep::new(self.seeds.clone());
        let found = sweep.first_failure(|seed| self.try_seed(seed, test, &simulated_ms));
        let Some((seed, mut finding)) = found else {
            let simulated = Duration::from_millis(simulated_ms.into_inner()).as_secs_f64();
            eprintln!("seeds {:?} held: {simulated:.1} s simulated", self.seeds);
            return Ok(());
        };
        let mut trial = self.trial(seed);
        let mut faults = trial.faults.clone();
        if self.faults.is_none() && finding.is_repeatable {
            faults = faults.shrink(|fewer| {
                trial.faults = fewer.clone();
                let Run { result, timeline } = Run::of(&trial, test, false);
                let same = result
                    .err()
                    .filter(|it| cause(it) == cause(&finding.failure));
                same.map(|same| (finding.failure, finding.timeline) = (same, timeline))
                    .is_some()
            });
        }
        let report = Report::new(finding.failure, faults, &finding.timeline);
        Err(Box::new(report))
    }

    fn try_seed(&self, seed: u64, test: &Test<'_>, simulated_ms: &AtomicU64) -> Option<Finding> {
        let trial = self.trial(seed);
        let run = |is_printed| {
            let run = Run::of(&trial, test, is_printed);
            simulated_ms.fetch_add(run.timeline.now.as_millis() as u64, Ordering::Relaxed);
            run
        };
        let first = run(self.is_replay);
        if first.result.is_ok() && !(seed - self.seeds.start).is_multiple_of(REPEAT_INTERVAL) {
            return None;
        }
        let second = run(false);
        if first.outcome() != second.outcome() {
            return Some(Finding::not_repeatable(seed, first, second));
        }
        Some(Finding {
            failure: first.result.err()?,
            timeline: first.timeline,
            is_repeatable: true,
        })
    }

    fn trial(&self, seed: u64) -> Trial {
        let names: Vec<NodeId> = (1..=usize::from(self.nodes)).map(node_name).collect();
        let random = || Faults::random(seed, &names, self.fault_duration);
        Trial {
            seed,
            nodes: self.nodes,
            faults: self.faults.clone().unwrap_or_else(random),
            fault_duration: self.fault_duration,
        }
    }
}

impl Run {
    fn of(trial: &Trial, test: &Test<'_>, is_printed: bool) -> Self {
        // The simulation records the panics of its hosts, each of which has a runtime.
        let own_panics = Recorder::new(|| {
            let is_outside = tokio::runtime::Handle::try_current().is_err();
            is_outside.then(|| "the test".to_owned())
        });
        // A replay prints its panic, with a backtrace if one is asked for.
        panics::set_quiet(!is_printed);
        let (result, timeline) = Timeline::record(is_printed, || {
            catch_unwind(AssertUnwindSafe(|| test(trial)))
        });
        panics::set_quiet(false);
        let result = result.unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or(panic.downcast_ref::<&str>().copied());
            own_panics.add("the test", text.unwrap_or("no message"));
            Err(Failure {
                seed: trial.seed,
                at: timeline.now,
                reason: own_panics.take().unwrap_or_default(),
            })
        });
        Self { result, timeline }
    }

    /// What two runs of a seed must have in common. Their logs may differ.
    fn outcome(&self) -> Result<u64, (Duration, &str)> {
        match &self.result {
            Ok(fingerprint) => Ok(*fingerprint),
            Err(failure) => Err((failure.at, &failure.reason)),
        }
    }
}

impl Finding {
    fn not_repeatable(seed: u64, first: Run, second: Run) -> Self {
        let logs = [&first, &second].map(|run| run.timeline.to_string());
        let advice = match Divergence::between(&logs[0], &logs[1]) {
            Some(divergence) => format!("{NOT_REPEATABLE}\nTheir timelines {divergence}"),
            None => NOT_REPEATABLE.to_owned(),
        };
        let Run { result, timeline } = if first.result.is_err() { first } else { second };
        let reason = match result {
            Ok(_) => advice,
            Err(failure) => format!("{}\nAlso, {advice}", failure.reason),
        };
        let at = timeline.now;
        Self {
            failure: Failure { seed, at, reason },
            timeline,
            is_repeatable: false,
        }
    }
}

/// What shrinking must preserve: the location of a panic, whose message may have other values, or else the reason without its numbers.
fn cause(failure: &Failure) -> String {
    match failure.reason.rsplit_once(LOCATION_PREFIX) {
        Some((_, location)) => location.to_owned(),
        None => failure.reason.replace(|c: char| c.is_ascii_digit(), ""),
    }
}

#[track_caller]
fn variable<T>(name: &str, parse: impl FnOnce(&str) -> Result<T, String>) -> Option<T> {
    match parse(&std::env::var_os(name)?.to_string_lossy()) {
        Ok(value) => Some(value),
        Err(error) => panic!("{name}: {error}"),
    }
}
