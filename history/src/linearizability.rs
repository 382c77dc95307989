//! Whether operations that overlapped can have taken effect one after the other, each between its begin and its end.
//!
//! The search is that of Wing and Gong ("Testing and verifying concurrent objects", 1993): of the operations that may
//! come next try each that fits, go on from there, and go back where nothing fits. As Lowe proposed ("Testing for
//! linearizability", 2017) a configuration, that is a set of operations that took effect and the state after
//! them, is searched once only. Three observations make it fast on what clusters produce, without changing the
//! verdict (`tests/brute_force.rs` compares it with trying every order):
//!
//! - An operation that only reads and fits is taken at once: in every order in which it comes later it can be moved
//!   here, for whatever must come before it has already taken effect and the state stays the same.
//! - A configuration in which an operation that must come soon can never fit any more ([`Model::is_too_late`]) leads
//!   nowhere.
//! - Of operations without an end that have equal effects the one that began first is taken first: wherever a later
//!   one can stand, it can.
//!
//! The problem is NP-complete, so the search has a budget; when it is spent there is no verdict. A register to which no value is
//! written twice needs no search, and always gets a verdict ([`Model::access`]).

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::distinct_writes;
use crate::models::Model;

/// One operation: when it began, when it ended, what it was.
///
/// An operation without an end may take effect at any time after it began, or never. Leave out operations that are known to
/// have had no effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Timed<O> {
    /// When it began, on a clock that all clients share.
    pub start: u64,
    /// When its answer arrived, on the same clock, or `None` if it is unknown whether it took effect. Two operations overlap
    /// if one ended at the moment at which the other began.
    pub end: Option<u64>,
    /// The operation and its answer.
    pub operation: O,
}

/// The result of the search.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The history is linearizable: there is an order that explains every answer.
    Linearizable,
    /// The history is not linearizable: no order explains every answer.
    NotLinearizable(Stuck),
    /// The budget was spent before an order was found and before all were tried, so there is no result.
    Unknown,
}

/// How far the search got: where the order that explains the most answers ends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stuck {
    /// Number of answered operations that it explains.
    pub explained: usize,
    /// Number of answered operations in the history.
    pub of: usize,
    /// The state after the explained operations.
    pub state: String,
    /// Indices in the history of the operations that must come next but do not fit.
    pub next: Vec<usize>,
}

/// A set of operations that took effect, and the state after them.
#[derive(Clone, PartialEq, Eq)]
struct Configuration<S> {
    state: S,
    /// All ended operations before this one, in order of their begin, took effect.
    first: usize,
    /// So did these after it, ascending.
    beyond: Vec<usize>,
    /// Of each class of endless operations: how many, those that began first.
    endless: Vec<usize>,
    /// The sum of their hashes: there may be hundreds of classes, too many to hash at each step.
    endless_hash: u64,
}

/// An operation that may take effect next.
#[derive(Clone, Copy)]
enum Step {
    Ended(usize),
    Endless { class: usize, operation: usize },
}

struct Search<'a, M: Model> {
    model: &'a M,
    history: &'a [Timed<M::Operation>],
    /// Operations with an end, by begin.
    ended: Vec<usize>,
    /// Operations without one that change something: those of equal effect together, by begin.
    classes: Vec<Vec<usize>>,
}

/// Searches for an order that explains the history, visiting at most `budget` configurations.
///
/// No order explains a history with an operation that ends before it begins.
pub fn check<M: Model>(model: &M, history: &[Timed<M::Operation>], budget: usize) -> Verdict {
    let order = order_without_search(model, history);
    match order.map(|order| follow(model, history, &order)) {
        Some(Ok(())) => Verdict::Linearizable,
        // The search may explain more answers, and so point closer to the wrong one.
        Some(Err(stuck)) => match search(model, history, budget) {
            Verdict::Unknown => Verdict::NotLinearizable(stuck),
            verdict => verdict,
        },
        None => search(model, history, budget),
    }
}

/// The only order worth trying, if the history is one of reads and distinct writes.
fn order_without_search<M: Model>(
    model: &M,
    history: &[Timed<M::Operation>],
) -> Option<Vec<usize>> {
    let mut operations = Vec::new();
    for (index, timed) in history.iter().enumerate() {
        if timed.end.is_some() || !model.reads_only(&timed.operation) {
            operations.push(distinct_writes::Operation {
                index,
                start: timed.start,
                end: timed.end.unwrap_or(u64::MAX),
                access: model.access(&timed.operation)?,
            });
        }
    }
    distinct_writes::order(&model.initial(), &operations)
}

/// Checks that operations can have taken effect in this order.
fn follow<M: Model>(
    model: &M,
    history: &[Timed<M::Operation>],
    order: &[usize],
) -> Result<(), Stuck> {
    let (mut state, mut now, mut explained) = (model.initial(), 0, 0);
    for &index in order {
        let timed = &history[index];
        now = timed.start.max(now);
        let is_in_time = timed.end.is_none_or(|end| now <= end);
        match model.apply(&state, &timed.operation) {
            Some(next) if is_in_time => state = next,
            _ => {
                return Err(Stuck {
                    explained,
                    of: history.iter().filter(|timed| timed.end.is_some()).count(),
                    state: format!("{state:?}"),
                    next: vec![index],
                });
            }
        }
        explained += usize::from(timed.end.is_some());
    }
    Ok(())
}

fn search<M: Model>(model: &M, history: &[Timed<M::Operation>], budget: usize) -> Verdict {
    let search = Search::new(model, history);
    let mut seen: BTreeMap<u64, Vec<Configuration<M::State>>> = BTreeMap::new();
    let mut visited = 0;
    let mut best: Option<Configuration<M::State>> = None;
    let root = search.settle(Configuration {
        first: 0,
        beyond: Vec::new(),
        endless: vec![0; search.classes.len()],
        endless_hash: 0,
        state: model.initial(),
    });
    let mut open = vec![root];
    while let Some(configuration) = open.pop() {
        if configuration.first == search.ended.len() {
            return Verdict::Linearizable;
        }
        let number = configuration.number();
        if seen
            .get(&number)
            .is_some_and(|alike| alike.contains(&configuration))
        {
            continue;
        }
        if visited == budget {
            return Verdict::Unknown;
        }
        if best
            .as_ref()
            .is_none_or(|best| best.explained() < configuration.explained())
        {
            best = Some(configuration.clone());
        }
        if search.is_hopeless(&configuration) {
            continue;
        }
        // The last one pushed is tried first: answers that were seen before effects that nobody saw.
        let steps = search.steps(&configuration);
        open.extend(
            steps
                .into_iter()
                .rev()
                .filter_map(|step| search.take(&configuration, step)),
        );
        seen.entry(number).or_default().push(configuration);
        visited += 1;
    }
    Verdict::NotLinearizable(search.stuck(best))
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl<S> Configuration<S> {
    fn explained(&self) -> usize {
        self.first + self.beyond.len()
    }

    /// Equal for equal sets of operations, and seldom for others.
    fn number(&self) -> u64 {
        hash((self.first, &self.beyond, self.endless_hash))
    }

    fn insert(&mut self, ended: usize) {
        let at = self.beyond.partition_point(|other| *other < ended);
        self.beyond.insert(at, ended);
        let run = (self.first..)
            .zip(&self.beyond)
            .take_while(|(expected, found)| expected == *found)
            .count();
        self.beyond.drain(..run);
        self.first += run;
    }
}

impl<'a, M: Model> Search<'a, M> {
    fn new(model: &'a M, history: &'a [Timed<M::Operation>]) -> Self {
        let mut by_begin: Vec<usize> = (0..history.len()).collect();
        by_begin.sort_by_key(|at| history[*at].start);
        let (ended, endless): (Vec<_>, Vec<_>) = by_begin
            .into_iter()
            .partition(|at| history[*at].end.is_some());
        let mut classes: Vec<Vec<usize>> = Vec::new();
        for at in endless {
            let operation = &history[at].operation;
            if model.reads_only(operation) {
                continue;
            }
            match classes
                .iter_mut()
                .find(|class| history[class[0]].operation == *operation)
            {
                Some(class) => class.push(at),
                None => classes.push(vec![at]),
            }
        }
        Self {
            model,
            history,
            ended,
            classes,
        }
    }

    /// The ended operations that may take effect next, and the time before which an endless one must have begun to.
    fn ready(&self, configuration: &Configuration<M::State>) -> (Vec<usize>, u64) {
        let mut ready = Vec::new();
        let mut earliest_end = u64::MAX;
        let mut beyond = configuration.beyond.iter().peekable();
        for ended in configuration.first..self.ended.len() {
            let timed = &self.history[self.ended[ended]];
            // Whatever begins later still ends later still.
            if timed.start > earliest_end {
                break;
            }
            if beyond.next_if_eq(&&ended).is_none() {
                earliest_end = earliest_end.min(timed.end.unwrap_or(u64::MAX));
                ready.push(ended);
            }
        }
        ready.retain(|ended| self.history[self.ended[*ended]].start <= earliest_end);
        (ready, earliest_end)
    }

    /// Takes all operations that only read and fit.
    fn settle(&self, mut configuration: Configuration<M::State>) -> Configuration<M::State> {
        loop {
            let explained = configuration.explained();
            // None of them takes the place of another: the state stays, and what may come next still may.
            for ended in self.ready(&configuration).0 {
                let operation = &self.history[self.ended[ended]].operation;
                if self.model.reads_only(operation)
                    && self.model.apply(&configuration.state, operation).is_some()
                {
                    configuration.insert(ended);
                }
            }
            if configuration.explained() == explained {
                return configuration;
            }
        }
    }

    fn is_hopeless(&self, configuration: &Configuration<M::State>) -> bool {
        let (ready, _) = self.ready(configuration);
        ready.into_iter().any(|ended| {
            let operation = &self.history[self.ended[ended]].operation;
            self.model.is_too_late(&configuration.state, operation)
        })
    }

    fn steps(&self, configuration: &Configuration<M::State>) -> Vec<Step> {
        let (ready, earliest_end) = self.ready(configuration);
        let endless = self
            .classes
            .iter()
            .zip(&configuration.endless)
            .enumerate()
            .filter_map(|(class, (members, taken))| {
                let operation = *members.get(*taken)?;
                (self.history[operation].start <= earliest_end)
                    .then_some(Step::Endless { class, operation })
            });
        ready.into_iter().map(Step::Ended).chain(endless).collect()
    }

    /// The configuration after a step, if the operation fits.
    fn take(
        &self,
        configuration: &Configuration<M::State>,
        step: Step,
    ) -> Option<Configuration<M::State>> {
        let at = match step {
            Step::Ended(ended) => self.ended[ended],
            Step::Endless { operation, .. } => operation,
        };
        let state = self
            .model
            .apply(&configuration.state, &self.history[at].operation)?;
        let mut next = Configuration {
            state,
            ..configuration.clone()
        };
        match step {
            Step::Ended(ended) => next.insert(ended),
            Step::Endless { class, .. } => {
                next.endless[class] += 1;
                next.endless_hash = next.endless_hash.wrapping_add(hash(class));
            }
        }
        Some(self.settle(next))
    }

    fn stuck(&self, best: Option<Configuration<M::State>>) -> Stuck {
        let (explained, state, next) = match &best {
            Some(best) => {
                let (ready, _) = self.ready(best);
                let next = ready.into_iter().map(|ended| self.ended[ended]).collect();
                (best.explained(), format!("{:?}", best.state), next)
            }
            None => (0, format!("{:?}", self.model.initial()), Vec::new()),
        };
        Stuck {
            explained,
            of: self.ended.len(),
            state,
            next,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::models::CounterOperation::{self, Get, Increment};
    use crate::models::{Counter, Register, RegisterOperation};

    const BUDGET: usize = 100_000;

    fn timed<O>(start: u64, end: Option<u64>, operation: O) -> Timed<O> {
        Timed {
            start,
            end,
            operation,
        }
    }

    fn ended<O>(start: u64, end: u64, operation: O) -> Timed<O> {
        timed(start, Some(end), operation)
    }

    fn holds(history: &[Timed<CounterOperation>]) -> bool {
        check(&Counter, history, BUDGET) == Verdict::Linearizable
    }

    #[test]
    fn one_after_the_other() {
        assert!(holds(&[]));
        assert!(holds(&[
            ended(0, 1, Get(Some(0))),
            ended(2, 3, Increment(Some(1))),
            ended(4, 5, Get(Some(1))),
        ]));
    }

    #[test]
    fn a_stale_read_is_found_and_shown() {
        let history = [
            ended(0, 1, Increment(Some(1))),
            ended(2, 3, Increment(Some(2))),
            ended(4, 5, Get(Some(1))),
        ];
        let Verdict::NotLinearizable(stuck) = check(&Counter, &history, BUDGET) else {
            panic!("a stale read passed");
        };
        assert_eq!((stuck.explained, stuck.of), (2, 3));
        assert_eq!((stuck.state.as_str(), &stuck.next[..]), ("2", &[2][..]));
    }

    #[test]
    fn operations_that_overlap_may_come_in_either_order() {
        for answer in 1..=2 {
            assert!(holds(&[
                ended(0, 10, Increment(Some(answer))),
                ended(5, 15, Increment(Some(3 - answer))),
                ended(5, 15, Get(Some(answer - 1))),
            ]));
        }
        assert!(!holds(&[
            ended(0, 10, Increment(Some(2))),
            ended(11, 15, Increment(Some(1))),
        ]));
        // The end of one is the begin of the other: they overlap.
        assert!(holds(&[
            ended(0, 10, Increment(Some(2))),
            ended(10, 15, Increment(Some(1))),
        ]));
    }

    #[test]
    fn an_increment_that_was_lost_or_executed_twice_is_found() {
        assert!(!holds(&[
            ended(0, 1, Increment(Some(1))),
            ended(2, 3, Increment(Some(1))),
        ]));
        assert!(!holds(&[
            ended(0, 1, Increment(Some(1))),
            ended(2, 3, Increment(Some(3))),
        ]));
    }

    #[test]
    fn what_nobody_knows_may_take_effect_late_or_never_but_only_once_and_not_before_its_begin() {
        let unknown = timed(0, None, Increment(None));
        let answered = ended(1, 2, Increment(Some(1)));
        let get = |start, value| ended(start, start + 1, Get(Some(value)));
        let history = |answers: &[u64]| {
            let gets = answers
                .iter()
                .zip(10..)
                .map(|(value, at)| get(2 * at, *value));
            [unknown.clone(), answered.clone()]
                .into_iter()
                .chain(gets)
                .collect::<Vec<_>>()
        };
        assert!(holds(&history(&[1, 1, 1])), "never");
        assert!(holds(&history(&[1, 1, 2])), "late");
        assert!(holds(&history(&[2, 2, 2])), "at once");
        assert!(!holds(&history(&[2, 1])), "taken back");
        assert!(!holds(&history(&[2, 3])), "twice");
        assert!(
            !holds(&[get(0, 1), timed(2, None, Increment(None))]),
            "early"
        );
    }

    #[test]
    fn a_read_without_an_answer_says_nothing() {
        assert!(holds(&[
            timed(0, None, Get(None)),
            ended(1, 2, Increment(Some(1))),
        ]));
    }

    #[test]
    fn a_spent_budget_is_no_verdict() {
        // Nothing explains the read, and every subset of the writes is a configuration.
        let mut history: Vec<_> = (0..20)
            .map(|value| ended(0, 100, RegisterOperation::Write(value / 2)))
            .collect();
        history.push(ended(0, 100, RegisterOperation::Read(Some(Some(99)))));
        assert_eq!(check(&Register, &history, 1_000), Verdict::Unknown);
    }

    /// Calls that have waited for an owner all overlap.
    #[test]
    fn a_stale_read_is_found_after_any_number_of_overlapping_writes() {
        let write = |value| ended(value, 1_000, RegisterOperation::Write(value));
        let read = |at, value| ended(at, at + 1, RegisterOperation::Read(Some(Some(value))));
        let mut history: Vec<_> = (0..500).map(write).collect();
        history.push(read(2_000, 7));
        assert_eq!(check(&Register, &history, 100), Verdict::Linearizable);
        history.push(read(3_000, 8));
        let verdict = check(&Register, &history, 100);
        assert!(
            matches!(verdict, Verdict::NotLinearizable(_)),
            "{verdict:?}"
        );
    }

    #[test]
    fn a_register_answers_with_the_last_write() {
        let read = |start, value| ended(start, start + 1, RegisterOperation::Read(Some(value)));
        let write = |start, end, value| ended(start, end, RegisterOperation::Write(value));
        let judge = |history: &[_]| check(&Register, history, BUDGET) == Verdict::Linearizable;
        assert!(judge(&[read(0, None), write(2, 3, 7), read(4, Some(7))]));
        assert!(!judge(&[write(2, 3, 7), read(4, None)]));
        let both = [write(0, 10, 1), write(0, 10, 2)];
        let then = |first, second| [&both[..], &[read(11, first), read(20, second)]].concat();
        assert!(judge(&then(Some(1), Some(1))));
        assert!(judge(&then(Some(2), Some(2))));
        assert!(!judge(&then(Some(1), Some(2))));
        let swap = |start, from, to, swapped| {
            let operation = RegisterOperation::CompareAndSet { from, to, swapped };
            ended(start, start + 1, operation)
        };
        assert!(judge(&[
            write(0, 1, 1),
            swap(2, 1, 2, Some(true)),
            read(4, Some(2))
        ]));
        assert!(!judge(&[write(0, 1, 1), swap(2, 1, 2, Some(false))]));
        assert!(judge(&[
            write(0, 1, 1),
            swap(2, 3, 2, Some(false)),
            read(4, Some(1))
        ]));
    }

    #[test]
    fn thousands_of_overlapping_increments_are_no_burden() {
        let mut history = Vec::new();
        let mut value = 0;
        for at in 0..2_000 {
            // Eight clients: each operation overlaps seven others; every tenth increment was lost sight of.
            let start = 10 * at;
            if at % 10 == 9 {
                value += at / 10 % 2;
                history.push(timed(start, None, Increment(None)));
            } else if at % 3 == 0 {
                history.push(ended(start, start + 75, Get(Some(value))));
            } else {
                value += 1;
                history.push(ended(start, start + 75, Increment(Some(value))));
            }
        }
        assert!(holds(&history));
        // One of them executed twice: nothing is left to explain the end with.
        let last = history.len() as u64 * 10 + 1_000;
        history.push(ended(last, last + 1, Get(Some(value + 200))));
        assert!(matches!(
            check(&Counter, &history, BUDGET),
            Verdict::NotLinearizable(_)
        ));
    }
}
