//! Models of sequential objects: what each operation does, and which answers are possible.

use std::fmt::Debug;

/// An object whose operations take effect one after the other.
///
/// An operation includes its answer, if that is known. So the operation and the state alone decide whether it can have taken
/// effect in that state.
pub trait Model {
    /// The state of the object: everything that later answers depend on.
    type State: Clone + Ord + Debug;
    /// An operation with its answer. Equal operations without an answer have equal effects.
    type Operation: PartialEq + Debug;

    /// The state before the first operation.
    fn initial(&self) -> Self::State;

    /// The state after `operation` took effect in `state`, or `None` if the answer would have been different in that state.
    fn apply(&self, state: &Self::State, operation: &Self::Operation) -> Option<Self::State>;

    /// Whether the operation never changes the state.
    fn reads_only(&self, operation: &Self::Operation) -> bool;

    /// Whether the answer is impossible both in `state` and in every state that can be reached from it. If in doubt return
    /// `false`: the search then takes longer, but its result stays correct.
    fn is_too_late(&self, _state: &Self::State, _operation: &Self::Operation) -> bool {
        false
    }

    /// The state that the operation reads or overwrites, if it does nothing else. A history of such operations, in which no state
    /// is written twice, gets a verdict however many of them overlap. If in doubt return `None`.
    fn access(&self, _operation: &Self::Operation) -> Option<Access<Self::State>> {
        None
    }
}

/// An operation on the whole state of an object; see [`Model::access`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Access<S> {
    /// The operation is possible in this state alone, and does not change it.
    Read(S),
    /// The operation is possible in every state, and leads to this one.
    Write(S),
}

/// A counter that starts at 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counter;

/// An operation on a [`Counter`], with its answer, or `None` if that is not known.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CounterOperation {
    /// Returns the value.
    Get(Option<u64>),
    /// Adds one and returns the new value.
    Increment(Option<u64>),
}

impl Model for Counter {
    type State = u64;
    type Operation = CounterOperation;

    fn initial(&self) -> u64 {
        0
    }

    fn apply(&self, state: &u64, operation: &CounterOperation) -> Option<u64> {
        let (next, answer) = match *operation {
            CounterOperation::Get(answer) => (*state, answer),
            CounterOperation::Increment(answer) => (state + 1, answer),
        };
        answer.is_none_or(|answer| answer == next).then_some(next)
    }

    fn reads_only(&self, operation: &CounterOperation) -> bool {
        matches!(operation, CounterOperation::Get(_))
    }

    fn is_too_late(&self, state: &u64, operation: &CounterOperation) -> bool {
        match *operation {
            CounterOperation::Get(answer) => answer.is_some_and(|answer| answer < *state),
            CounterOperation::Increment(answer) => answer.is_some_and(|answer| answer <= *state),
        }
    }
}

/// A register that starts without a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Register;

/// An operation on a [`Register`], with its answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegisterOperation {
    /// Returns the value written last. `None` if the answer is not known, `Some(None)` if no value had been written.
    Read(Option<Option<u64>>),
    /// Writes a value.
    Write(u64),
    /// Writes `to` if the value is `from`, and returns whether it did.
    CompareAndSet {
        /// The value that the register must have.
        from: u64,
        /// The value to write.
        to: u64,
        /// Whether the value was written, or `None` if the answer is not known.
        swapped: Option<bool>,
    },
}

impl Model for Register {
    type State = Option<u64>;
    type Operation = RegisterOperation;

    fn initial(&self) -> Option<u64> {
        None
    }

    fn apply(&self, state: &Option<u64>, operation: &RegisterOperation) -> Option<Option<u64>> {
        match *operation {
            RegisterOperation::Read(answer) => answer
                .is_none_or(|answer| answer == *state)
                .then_some(*state),
            RegisterOperation::Write(value) => Some(Some(value)),
            RegisterOperation::CompareAndSet { from, to, swapped } => {
                let fits = *state == Some(from);
                let next = if fits { Some(to) } else { *state };
                swapped.is_none_or(|answer| answer == fits).then_some(next)
            }
        }
    }

    fn reads_only(&self, operation: &RegisterOperation) -> bool {
        match operation {
            RegisterOperation::Read(_) => true,
            RegisterOperation::Write(_) => false,
            RegisterOperation::CompareAndSet { swapped, .. } => *swapped == Some(false),
        }
    }

    fn access(&self, operation: &RegisterOperation) -> Option<Access<Option<u64>>> {
        match *operation {
            RegisterOperation::Read(answer) => answer.map(Access::Read),
            RegisterOperation::Write(value) => Some(Access::Write(Some(value))),
            RegisterOperation::CompareAndSet { .. } => None,
        }
    }
}
