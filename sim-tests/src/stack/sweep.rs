//! Many seeds of the swarm, each on one thread.

use std::sync::Mutex;
use std::time::Duration;

use clap::{Args, ValueEnum};
use funk_sim::runner::Sweep;

use super::entities::Drill;
use super::plan::{Plan, Transport};
use super::{Failure, Outcome, run};
use crate::scenarios::Scenario;
use crate::tally::Tally;

/// One seed that was run.
#[derive(Debug)]
pub struct Ran {
    /// The seed.
    pub seed: u64,
    /// What came of it.
    pub result: Result<Outcome, Box<Failure>>,
}

/// Which plan a seed stands for.
#[derive(Clone, Copy, Debug, Args)]
pub struct Mode {
    /// Use the seed's plan with entities: a short run with dense faults, on the log or on an external store
    #[arg(long)]
    pub entities: bool,
    /// End the run with this lasting fault
    #[arg(long, value_enum, requires = "entities")]
    pub drill: Option<Drill>,
}

impl Mode {
    /// The plan of a seed.
    pub fn plan(self, seed: u64) -> Plan {
        match self.entities {
            true => Plan::with_entities(seed, self.drill),
            false => Plan::swarm(seed),
        }
    }

    /// The flags that select it.
    pub fn flags(self) -> impl Iterator<Item = String> {
        let drill = self.drill.and_then(|drill| drill.to_possible_value());
        let drill = drill.map(|drill| format!("--drill={}", drill.get_name()));
        self.entities
            .then(|| "--entities".to_owned())
            .into_iter()
            .chain(drill)
    }
}

/// What the runs of a sweep have in common.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// Which plans.
    pub mode: Mode,
    /// Network between the nodes.
    pub transport: Transport,
    /// Only the first seconds of each plan: see [`Plan::brief`].
    pub is_brief: bool,
    /// Play this scenario with each seed, in place of the swarm's plans.
    pub scenario: Option<&'static Scenario>,
}

impl Kind {
    /// The plan of a seed.
    pub fn plan(self, seed: u64) -> Plan {
        let plan = Plan {
            transport: self.transport,
            ..self.mode.plan(seed)
        };
        if self.is_brief { plan.brief() } else { plan }
    }
}

/// Runs seeds of the swarm; `prepare` is called before each seed on its thread, `after` when it ends.
pub fn sweep(
    sweep: &Sweep,
    kind: Kind,
    prepare: impl Fn() + Sync,
    after: impl Fn(&Ran) + Sync,
) -> Report {
    let report = Mutex::new(Report::default());
    let took = sweep.each(|seed| {
        prepare();
        let result = match kind.scenario {
            Some(scenario) => scenario.run(seed, kind.transport),
            None => run(&kind.plan(seed)),
        };
        let held = result.is_ok();
        let ran = Ran { seed, result };
        after(&ran);
        report.lock().expect("no panic while locked").add(ran);
        held
    });
    let mut report = report.into_inner().expect("no panic while locked");
    report.failures.sort_by_key(|(seed, _)| *seed);
    report.took = took;
    report
}

/// What came of many seeds.
#[derive(Debug, Default)]
pub struct Report {
    /// Situations reached, by those that failed too.
    pub tally: Tally,
    /// Seeds that held.
    pub held: u64,
    /// Those that did not, by seed.
    pub failures: Vec<(u64, Failure)>,
    /// Simulated time of all.
    pub simulated: Duration,
    /// Longest recovery, and its seed.
    pub slowest: Option<(Duration, u64)>,
    /// Wall time.
    pub took: Duration,
    /// Exclusive or of the fingerprints of those that held: of the same seeds always the same.
    pub fingerprint: u64,
}

impl Report {
    /// How many seeds were run.
    pub fn ran(&self) -> u64 {
        self.held + self.failures.len() as u64
    }

    /// Simulated seconds for each second of wall time.
    pub fn speed(&self) -> f64 {
        self.simulated.as_secs_f64() / self.took.as_secs_f64().max(1e-9)
    }

    fn add(&mut self, Ran { seed, result }: Ran) {
        match result {
            Ok(outcome) => {
                self.tally.merge(&outcome.tally);
                self.held += 1;
                self.simulated += outcome.simulated;
                self.slowest = self.slowest.max(Some((outcome.recovered_in, seed)));
                self.fingerprint ^= outcome.fingerprint;
            }
            Err(failure) => {
                self.tally.merge(&failure.tally);
                self.simulated += failure.at;
                self.failures.push((seed, *failure));
            }
        }
    }
}
