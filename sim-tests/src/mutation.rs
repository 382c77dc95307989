//! Deliberate faults: within how many seeds is each caught, by which simulator and which invariant?
//!
//! Every fault is tried in the engine simulator first, which is fast, then against the scripts of single rules, then in
//! the swarm of the whole stack without and with entities, then in the scripted scenarios.

use std::fmt;

use crate::invariants::Violation;

/// Where a fault was caught.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Caught {
    /// By the engine simulator, at this seed; all before it held.
    Engine(u64),
    /// By the swarm of the whole stack, at this seed; all before it held.
    Swarm(u64),
    /// The same with entities.
    Entities(u64),
    /// By a scripted scenario, or the script of a rule.
    Scenario(&'static str),
}

/// What became of one fault.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row {
    /// Its name.
    pub fault: &'static str,
    /// Where it was caught, and what was seen; `None`: nowhere.
    pub caught: Option<(Caught, Violation)>,
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fault = self.fault;
        match &self.caught {
            None => write!(f, "{fault:<30} NOT CAUGHT"),
            Some((caught, violation)) => {
                let (by, seeds) = match caught {
                    Caught::Engine(seed) => ("engine".to_owned(), (seed + 1).to_string()),
                    Caught::Swarm(seed) => ("swarm".to_owned(), (seed + 1).to_string()),
                    Caught::Entities(seed) => ("entities".to_owned(), (seed + 1).to_string()),
                    Caught::Scenario(name) => ((*name).to_owned(), "-".to_owned()),
                };
                let Violation { invariant, what } = violation;
                write!(f, "{fault:<30} {by:<28} {seeds:>6}  {invariant}: {what}")
            }
        }
    }
}

/// How much is tried for each fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trials {
    /// Seeds of the engine simulator.
    pub engine: u64,
    /// Seeds of the swarm.
    pub swarm: u64,
    /// Seeds of the swarm with entities.
    pub entities: u64,
    /// Whether the scripted scenarios are tried.
    pub scenarios: bool,
}

/// Switches one on for this thread.
#[cfg(not(funk_mutants))]
pub fn switch_on(_name: &str) -> Result<(), String> {
    Err(NEEDS_CFG.to_owned())
}

/// Tries each fault, or the one that is named, and tells of each as it is done.
#[cfg(not(funk_mutants))]
pub fn run(_: Trials, _only: Option<&str>, _each: impl FnMut(&Row)) -> Result<Vec<Row>, String> {
    Err(NEEDS_CFG.to_owned())
}

#[cfg(not(funk_mutants))]
const NEEDS_CFG: &str = "the deliberate faults are compiled in only with \
    RUSTFLAGS=\"--cfg tokio_unstable --cfg funk_mutants\" (use a target directory of its own)";

#[cfg(funk_mutants)]
pub use with_mutants::{run, switch_on};

#[cfg(funk_mutants)]
mod with_mutants {
    use funk::mutants::set_mutant;
    use funk_sim::runner::Sweep;

    use super::{Caught, Row, Trials};
    use crate::invariants::Violation;
    use crate::stack::plan::Transport;
    use crate::stack::{self, Plan};
    use crate::{engine_world, rules, scenarios};

    /// The seed that scenarios are played with.
    const SCENARIO_SEED: u64 = 1;

    /// Switches one on for this thread.
    pub fn switch_on(name: &str) -> Result<(), String> {
        set_mutant(Some(find(name)?));
        Ok(())
    }

    /// The faults of the crates that simulations run.
    fn names() -> Vec<&'static str> {
        [
            funk::mutants::Mutant::NAMES,
            funk_http::mutants::Mutant::NAMES,
            funk_state::mutants::Mutant::NAMES,
        ]
        .concat()
    }

    fn find(name: &str) -> Result<&'static str, String> {
        let names = names();
        let found = names.iter().find(|known| **known == name);
        found
            .copied()
            .ok_or_else(|| format!("no deliberate fault {name:?}; there are {names:?}"))
    }

    /// Tries each fault, or the one that is named, and tells of each as it is done.
    pub fn run(
        trials: Trials,
        only: Option<&str>,
        mut each: impl FnMut(&Row),
    ) -> Result<Vec<Row>, String> {
        let faults = match only {
            Some(name) => vec![find(name)?],
            None => names(),
        };
        let tried = faults.into_iter().map(|fault| {
            let row = Row {
                fault,
                caught: catch(fault, trials),
            };
            each(&row);
            row
        });
        Ok(tried.collect())
    }

    fn catch(mutant: &'static str, trials: Trials) -> Option<(Caught, Violation)> {
        let by_engine = |seed| {
            let failure = engine_world::run(seed, false).err()?;
            Some(failure.violation)
        };
        if let Some((seed, seen)) = first(mutant, trials.engine, by_engine) {
            return Some((Caught::Engine(seed), seen));
        }
        if let Some(caught) = against_rules(mutant) {
            return Some(caught);
        }
        let by_swarm = |seed| {
            let failure = stack::run(&Plan::swarm(seed)).err()?;
            Some(failure.violation)
        };
        if let Some((seed, seen)) = first(mutant, trials.swarm, by_swarm) {
            return Some((Caught::Swarm(seed), seen));
        }
        let with_entities = |seed| {
            Some(
                stack::run(&Plan::with_entities(seed, None))
                    .err()?
                    .violation,
            )
        };
        if let Some((seed, seen)) = first(mutant, trials.entities, with_entities) {
            return Some((Caught::Entities(seed), seen));
        }
        let all = scenarios::ALL.iter().filter(|_| trials.scenarios);
        set_mutant(Some(mutant));
        let mut caught = all.filter_map(|scenario| {
            let failure = scenario.run(SCENARIO_SEED, Transport::Tcp).err()?;
            Some((Caught::Scenario(scenario.name), failure.violation))
        });
        let caught = caught.next();
        set_mutant(None);
        caught
    }

    fn against_rules(mutant: &'static str) -> Option<(Caught, Violation)> {
        set_mutant(Some(mutant));
        let broken = |rule: &rules::Rule| {
            let seen = rule.play().err()?;
            Some((Caught::Scenario(rule.name), seen))
        };
        let caught = rules::ALL.iter().find_map(broken);
        set_mutant(None);
        caught
    }

    /// The first seed at which the fault shows.
    fn first(
        mutant: &'static str,
        most: u64,
        run: impl Fn(u64) -> Option<Violation> + Sync,
    ) -> Option<(u64, Violation)> {
        Sweep::new(0..most).first_failure(|seed| {
            set_mutant(Some(mutant));
            run(seed)
        })
    }
}
