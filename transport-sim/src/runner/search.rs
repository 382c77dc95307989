//! [`Runner`]: finds the lowest seed that fails or does not repeat, and shrinks its faults.

use std::io::Write;
use std::ops::Range;
use std::panic::resume_unwind;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use funk::NodeId;

use super::recording::Recording;
use super::run::{Options, Run, Test, cause};
use super::timeline::Timeline;
use super::{Divergence, Report, Summary, Sweep, parse_seeds};
use crate::cluster::node_name;
use crate::fault_list::{Fault, Kind, Theme};
use crate::{Failure, Faults};

pub(super) const SEEDS_VARIABLE: &str = "FUNK_SIM_SEEDS";
pub(super) const FAULTS_VARIABLE: &str = "FUNK_SIM_FAULTS";
/// One of this many seeds runs twice.
const REPEAT_INTERVAL: u64 = 10;
/// If a failure needs more faults than this, single ones are tried in their place.
const FEW_FAULTS: usize = 2;
/// Bounds the runs that this costs.
const MAX_DIRECT_FAULTS: usize = 32;
const NOT_REPEATABLE: &str = "two runs of this seed differ. The usual causes are the order of a `HashMap`, `SystemTime`, `Instant`, `rand`, \
                              real sockets, threads, and a `static`. Take time and random numbers from `Environment::current()`, \
                              or accept such runs with the option `allow_differences`.";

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
/// ```
/// use std::time::Duration;
/// use funk::Storage;
/// use funk_sim::runner::Runner;
/// use funk_sim::{SimCluster, SimulationConfig};
///
/// let outcome = Runner::new(0..3).run(|trial| {
///     let config = SimulationConfig { tick: Duration::from_millis(5), ..SimulationConfig::new(trial.seed) };
///     let mut sim = SimCluster::new(&config, |builder, _node| {
///         builder.bootstrap_expect(3).shards(16).storage(Storage::dir("data")) // and .service(..)
///     });
///     sim.start_many(trial.nodes.into());
///     assert!(sim.run_until_operational(Duration::from_secs(10))?);
///     sim.inject(&trial.faults, trial.fault_duration)?;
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
    are_seeds_chosen: bool,
    budget: Option<Duration>,
    aims: bool,
    varies_machines: bool,
    adds_hand_overs: bool,
    compares_runs: bool,
    shrinks: bool,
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

struct Finding {
    failure: Failure,
    faults: Faults,
    /// Each of these might cause the failure alone.
    direct_faults: Vec<Fault>,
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
            are_seeds_chosen: chosen.is_some(),
            budget: None,
            aims: true,
            varies_machines: false,
            adds_hand_overs: false,
            compares_runs: true,
            shrinks: true,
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

    /// Begins no further seed after this real time, and then prints the [`Summary`]. `FUNK_SIM_SEEDS` overrides it.
    pub fn budget(self, budget: Duration) -> Self {
        Self {
            budget: Some(budget),
            ..self
        }
    }

    /// Sets whether seeds also aim faults at the moments of handlers: yes by default.
    pub fn aim_faults(self, aims: bool) -> Self {
        Self { aims, ..self }
    }

    /// Sets whether some seeds also have wrong clocks, and slow or full disks: no by default.
    pub fn vary_machines(self, varies_machines: bool) -> Self {
        Self {
            varies_machines,
            ..self
        }
    }

    /// Gives seeds more planned moves and changes of leader, a joining node and cuts in one direction, for a service on the core.
    #[doc(hidden)]
    pub fn add_hand_overs(self) -> Self {
        Self {
            adds_hand_overs: true,
            ..self
        }
    }

    /// Accepts that two runs of a seed differ. A failure may then not repeat.
    pub fn allow_differences(self) -> Self {
        Self {
            compares_runs: false,
            ..self
        }
    }

    /// Runs each seed only once, to measure how often seeds find a bug.
    #[doc(hidden)]
    pub fn without_reruns(self) -> Self {
        Self {
            shrinks: false,
            ..self.allow_differences()
        }
    }

    /// Calls `test` for each run. It returns the run's [fingerprint](crate::SimCluster::fingerprint), or fails by an error or a panic.
    /// Each cluster that it has made adds its [verdict](crate::SimCluster#the-verdict). Returns what the seeds have covered.
    ///
    /// # Errors
    ///
    /// The report of the lowest seed that fails, or of a condition of [`sometimes`](super::sometimes) that was never true.
    pub fn run(
        &self,
        test: impl Fn(&Trial) -> crate::Result<u64> + Sync,
    ) -> Result<Summary, Box<Report>> {
        self.search(&test)
    }

    fn search(&self, test: &Test<'_>) -> Result<Summary, Box<Report>> {
        let summary = Mutex::new(Summary {
            seeds: self.seeds.start..self.seeds.start,
            ..Summary::default()
        });
        let sweep =
            Sweep::new(self.seeds.clone()).budget(self.budget.filter(|_| !self.are_seeds_chosen));
        if let Some((_, mut finding)) =
            sweep.first_failure(|seed| self.try_seed(seed, test, &summary))
        {
            if self.shrinks && self.faults.is_none() && finding.is_repeatable {
                // The caller's thread may be inside a runtime, where no other can run.
                let shrunk = std::thread::scope(|scope| {
                    scope.spawn(|| self.shrink(&mut finding, test)).join()
                });
                shrunk.unwrap_or_else(|panic| resume_unwind(panic));
            }
            return Err(Box::new(Report::new(
                finding.failure,
                finding.faults,
                &finding.timeline,
            )));
        }
        let mut summary = summary.into_inner().unwrap_or_else(PoisonError::into_inner);
        summary.warn_of_uninjected_faults();
        match self.budget.is_some() || summary.coverage.needs_attention() {
            // Not `eprintln`, which the test harness hides if the test passes.
            true => {
                let text = format!(
                    "\n{}: {summary}\n",
                    std::thread::current().name().unwrap_or("test")
                );
                _ = std::io::stderr().write_all(text.as_bytes());
            }
            false => eprintln!("{summary}"),
        }
        let missing = summary.coverage.never_true();
        if missing.is_empty() || self.is_replay() {
            return Ok(summary);
        }
        let reason = format!(
            "{missing:?} should happen sometimes, and did not in the seeds {:?}; run more seeds, or change the load",
            summary.seeds
        );
        let failure = Failure {
            seed: self.seeds.start,
            at: Duration::ZERO,
            reason,
        };
        let mut report = Report::new(failure, Faults::default(), &Timeline::default());
        report.can_replay = false;
        Err(Box::new(report))
    }

    fn is_replay(&self) -> bool {
        self.are_seeds_chosen && self.seeds.end - self.seeds.start == 1
    }

    fn first_options(&self) -> Options {
        let aims = self.aims && self.faults.is_none() && !self.fault_duration.is_zero();
        Options {
            is_printed: self.is_replay(),
            aims,
        }
    }

    fn shrink(&self, finding: &mut Finding, test: &Test<'_>) {
        let trial = self.trial(finding.failure.seed);
        finding.remove_faults(&trial, test);
        // One of many faults has often hit a handler by chance, and the others only delay that handler until then.
        if self.aims && finding.faults.list.len() > FEW_FAULTS {
            finding.aim_anew(&trial, test);
        }
    }

    fn try_seed(&self, seed: u64, test: &Test<'_>, summary: &Mutex<Summary>) -> Option<Finding> {
        let summary = || summary.lock().unwrap_or_else(PoisonError::into_inner);
        let mut trial = self.trial(seed);
        let first = Run::of(&trial, test, self.first_options());
        trial
            .faults
            .list
            .extend_from_slice(&first.recording.aim.chosen);
        let timed = trial.faults.list.iter().filter(|it| it.target.is_none());
        summary().planned_faults += timed.count();
        summary().injected_faults += first.recording.aim.timed;
        summary().seeds.end += 1;
        summary().simulated += first.recording.now;
        summary().coverage.add(&first.recording.coverage);
        summary()
            .coverage
            .warnings
            .extend(first.recording.aim.missed());
        if self.compares_runs
            && (first.result.is_err() || (seed - self.seeds.start).is_multiple_of(REPEAT_INTERVAL))
        {
            let second = Run::of(&trial, test, Options::default());
            summary().simulated += second.recording.now;
            if first.outcome() != second.outcome() {
                return Some(Finding::not_repeatable(trial, first, second));
            }
        }
        let failure = first.result.err()?;
        Some(Finding::new(failure, trial.faults, first.recording))
    }

    fn trial(&self, seed: u64) -> Trial {
        let names: Vec<NodeId> = (1..=usize::from(self.nodes)).map(node_name).collect();
        let random = || {
            let mut faults = Faults::random(seed, &names, self.fault_duration);
            // Under all of them a cluster serves so little that few moments are reached.
            if self.aims && self.varies_machines && Theme::of(seed) != Theme::Disorder {
                faults.list.truncate(1);
            }
            if self.varies_machines {
                faults.add_machine_faults(seed, &names, self.fault_duration);
            }
            if self.adds_hand_overs {
                faults.add_hand_overs(seed, &names, self.fault_duration);
            }
            faults
        };
        Trial {
            seed,
            nodes: self.nodes,
            faults: self.faults.clone().unwrap_or_else(random),
            fault_duration: self.fault_duration,
        }
    }
}

impl Finding {
    fn new(failure: Failure, faults: Faults, recording: Recording) -> Self {
        Self {
            failure,
            faults,
            direct_faults: recording.aim.direct_faults(&recording.coverage),
            timeline: recording.timeline,
            is_repeatable: true,
        }
    }

    fn remove_faults(&mut self, trial: &Trial, test: &Test<'_>) {
        let faults = self.faults.clone();
        faults.shrink(|fewer| self.adopt(trial, fewer.clone(), test));
    }

    /// Tries single faults in place of all that interrupt a node. The states of clocks and disks stay.
    fn aim_anew(&mut self, trial: &Trial, test: &Test<'_>) {
        let mut lasting = self.faults.list.clone();
        lasting.retain(|fault| matches!(fault.kind, Kind::Clock | Kind::SlowDisk | Kind::FullDisk));
        if lasting.len() + 1 >= self.faults.list.len() {
            return;
        }
        let direct = std::mem::take(&mut self.direct_faults).into_iter();
        let is_replaced = direct.take(MAX_DIRECT_FAULTS).any(|fault| {
            let list = [&lasting[..], &[fault]].concat();
            self.adopt(trial, Faults { list }, test)
        });
        if is_replaced && !lasting.is_empty() {
            self.remove_faults(trial, test);
        }
    }

    /// Takes other faults if they fail for the same cause, and returns whether they do.
    fn adopt(&mut self, trial: &Trial, faults: Faults, test: &Test<'_>) -> bool {
        let trial = Trial {
            faults,
            ..trial.clone()
        };
        let Run { result, recording } = Run::of(&trial, test, Options::default());
        let is_same = |it: &Failure| cause(&it.reason) == cause(&self.failure.reason);
        let same = result.err().filter(is_same);
        same.map(|same| *self = Self::new(same, trial.faults, recording))
            .is_some()
    }

    fn not_repeatable(Trial { seed, faults, .. }: Trial, first: Run, second: Run) -> Self {
        let logs = [&first, &second].map(|run| run.recording.timeline.to_string());
        let advice = match Divergence::between(&logs[0], &logs[1]) {
            Some(divergence) => format!("{NOT_REPEATABLE}\nTheir timelines {divergence}"),
            None => NOT_REPEATABLE.to_owned(),
        };
        let Run { result, recording } = if first.result.is_err() { first } else { second };
        let reason = match result {
            Ok(_) => advice,
            Err(failure) => format!("{}\nAlso, {advice}", failure.reason),
        };
        let at = recording.now;
        Self {
            is_repeatable: false,
            ..Self::new(Failure { seed, at, reason }, faults, recording)
        }
    }
}

#[track_caller]
fn variable<T>(name: &str, parse: impl FnOnce(&str) -> Result<T, String>) -> Option<T> {
    match parse(&std::env::var_os(name)?.to_string_lossy()) {
        Ok(value) => Some(value),
        Err(error) => panic!("{name}: {error}"),
    }
}
