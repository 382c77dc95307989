//! I10: what clients saw is linearizable, key by key, and tokens never go back.

use std::collections::BTreeMap;
use std::time::Duration;

use funk_history::linearizability::{self, Timed, Verdict};
use funk_history::models::{Counter, CounterOperation, Register, RegisterOperation};

use super::Violation;

/// Configurations that the search for an order of one key's operations may visit.
const SEARCH_BUDGET: usize = 200_000;

/// The operations on one key.
#[derive(Clone, Debug)]
pub enum Operations {
    /// The key is a register.
    Register(Vec<Timed<RegisterOperation>>),
    /// The key is a counter.
    Counter(Vec<Timed<CounterOperation>>),
}

/// An answer, and the token that it was given under.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Answered {
    /// When the call began.
    pub start: Duration,
    /// When it was answered.
    pub end: Duration,
    /// The token.
    pub epoch: u64,
}

/// Checks one key. A history without a verdict fails too: a wrong answer is the likeliest reason why no order was found.
pub fn check(key: u64, operations: &Operations, answers: &[Answered]) -> Result<(), Violation> {
    tokens_rise(key, answers)?;
    let verdict = match operations {
        Operations::Register(history) => linearizability::check(&Register, history, SEARCH_BUDGET),
        Operations::Counter(history) => linearizability::check(&Counter, history, SEARCH_BUDGET),
    };
    let what = match verdict {
        Verdict::Linearizable => return Ok(()),
        Verdict::NotLinearizable(stuck) => format!("key {key} is not linearizable: {stuck:?}"),
        Verdict::Unknown => format!("no order was found for key {key} in {SEARCH_BUDGET} steps"),
    };
    Err(Violation::new("I10", what))
}

/// No call that began after an answer gets a lower token for its key.
fn tokens_rise(key: u64, answers: &[Answered]) -> Result<(), Violation> {
    let mut moments: Vec<(Duration, bool, u64)> = Vec::new();
    for answer in answers {
        moments.push((answer.start, false, answer.epoch));
        moments.push((answer.end, true, answer.epoch));
    }
    // Of equal times begins come first: calls that touch overlap.
    moments.sort_unstable();
    let mut highest = 0;
    let mut fallen = BTreeMap::new();
    for (at, ends, epoch) in moments {
        if ends {
            highest = highest.max(epoch);
        } else if epoch < highest {
            fallen.insert(at, (epoch, highest));
        }
    }
    match fallen.first_key_value() {
        None => Ok(()),
        Some((at, (epoch, highest))) => Err(Violation::new(
            "I10",
            format!(
                "a call for key {key} that began at {at:?} was answered under token {epoch}, after an answer under {highest}"
            ),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answered(start: u64, end: u64, epoch: u64) -> Answered {
        Answered {
            start: Duration::from_millis(start),
            end: Duration::from_millis(end),
            epoch,
        }
    }

    fn increment(start: u64, end: u64, value: u64) -> Timed<CounterOperation> {
        Timed {
            start,
            end: Some(end),
            operation: CounterOperation::Increment(Some(value)),
        }
    }

    #[test]
    fn tokens_may_fall_only_among_calls_that_overlap() {
        assert_eq!(
            tokens_rise(1, &[answered(0, 2, 5), answered(2, 3, 4)]),
            Ok(())
        );
        assert_eq!(
            tokens_rise(1, &[answered(0, 2, 5), answered(3, 4, 5)]),
            Ok(())
        );
        let fallen = tokens_rise(1, &[answered(3, 4, 4), answered(0, 2, 5)]);
        assert!(fallen.unwrap_err().what.contains("3ms"));
    }

    #[test]
    fn an_increment_that_counts_twice_is_seen() {
        let once = Operations::Counter(vec![increment(0, 1, 1), increment(2, 3, 2)]);
        assert_eq!(check(1, &once, &[]), Ok(()));
        let twice = Operations::Counter(vec![increment(0, 1, 1), increment(2, 3, 3)]);
        assert_eq!(check(1, &twice, &[]).unwrap_err().invariant, "I10");
    }
}
