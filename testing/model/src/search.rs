//! Runs the checker on a model, and reports the result in words.

use std::fmt;
use std::hash::Hash;

use funk_sim::runner::shrink;
use stateright::{Checker, HasDiscoveries, Model, Path};

/// A model that can tell its steps to a person.
pub(crate) trait Narrated: Model {
    /// What matters in this state.
    fn describe(&self, state: &Self::State) -> String;

    /// What this action does in this state.
    fn narrate(&self, state: &Self::State, action: &Self::Action) -> String;
}

/// The result of a search. Without a counterexample, the search has visited every state.
#[derive(Debug)]
pub struct Report {
    /// The name of the bounds.
    pub bounds: &'static str,
    /// How many different states it has found.
    pub states: usize,
    /// The first that it has found.
    pub counterexample: Option<Counterexample>,
}

/// Steps that lead to a state in which a property does not hold.
#[derive(Debug)]
pub struct Counterexample {
    /// The property.
    pub property: &'static str,
    /// The first state.
    pub start: String,
    /// Each step, with the state after it if that looks different.
    pub steps: Vec<(String, Option<String>)>,
}

/// Searches breadth first on one thread, so that counterexamples are short and the same in each run.
pub(crate) fn search<M>(bounds: &'static str, model: M) -> Report
where
    M: Narrated + Send + Sync + 'static,
    M::State: Clone + PartialEq + Hash + Send + Sync,
    M::Action: Clone + PartialEq,
{
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures);
    let checker = checker.spawn_bfs().join();
    let found = checker.discoveries().into_iter();
    let counterexample = found
        .map(|(property, path)| tell(checker.model(), property, path))
        .min_by_key(|found| (found.steps.len(), found.property));
    Report {
        bounds,
        states: checker.unique_state_count(),
        counterexample,
    }
}

fn tell<M>(model: &M, property: &'static str, path: Path<M::State, M::Action>) -> Counterexample
where
    M: Narrated,
    M::State: Clone + PartialEq,
    M::Action: Clone + PartialEq,
{
    // The checker runs on for a moment, and keeps its last discovery. So the path may have needless steps.
    let (start, holds) = (
        path.clone().into_states().remove(0),
        model.property(property).condition,
    );
    let replay = |actions: &[M::Action]| Path::from_actions(model, start.clone(), actions);
    let actions = shrink(path.into_actions(), |fewer| {
        replay(fewer).is_some_and(|path| !holds(model, path.last_state()))
    });
    let path = replay(&actions).expect("it was replayed before").into_vec();
    let steps = path.iter().zip(&path[1..]);
    let steps = steps.filter_map(|((before, action), (after, _))| {
        let state = Some(model.describe(after)).filter(|text| *text != model.describe(before));
        Some((model.narrate(before, action.as_ref()?), state))
    });
    Counterexample {
        property,
        start: model.describe(&path[0].0),
        steps: steps.collect(),
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { bounds, states, .. } = self;
        let Some(found) = &self.counterexample else {
            return write!(f, "{bounds}: the properties hold in all {states} states");
        };
        writeln!(f, "{bounds}: a counterexample among {states} states")?;
        writeln!(f, "      [{}]", found.start)?;
        for (number, (step, state)) in (1..).zip(&found.steps) {
            writeln!(f, "{number:>2}. {step}.")?;
            if let Some(state) = state {
                writeln!(f, "      [{state}]")?;
            }
        }
        write!(f, "This breaks {}.", found.property)
    }
}
