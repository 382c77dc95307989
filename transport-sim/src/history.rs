//! What callers saw, and whether a correct service can have answered like that.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex, PoisonError};

use funk::internal::CallOutcome;
use funk_history::linearizability::{Timed, Verdict, check};
use funk_history::models::Model;

/// Steps of the search for an order, for each key. Enough for thousands of calls, unless hundreds of them overlap.
const BUDGET: usize = 1_000_000;

/// Records calls and their replies, and checks whether they are linearizable: whether each can have taken effect at one moment
/// between its begin and its end. Cheap to clone; clones record into the same history.
///
/// `O` is an operation of one of the [models](crate::models), or of one that you write. Each key is an object by itself. See
/// [`SimCluster::random_faults`](crate::SimCluster::random_faults) for an example.
#[derive(Clone, Debug)]
pub struct History<O>(Arc<Mutex<BTreeMap<String, Vec<Timed<O>>>>>);

impl<O> Default for History<O> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

/// An error of a call, which may have taken effect all the same.
///
/// It is implemented for [`CallError`](funk::CallError), [`AskError`](funk::typed::AskError) and the `Error` of entities.
pub trait CallFailure {
    /// Whether it may have.
    fn may_have_taken_effect(&self) -> bool;
}

impl<E: CallOutcome> CallFailure for E {
    fn may_have_taken_effect(&self) -> bool {
        self.may_be_executed()
    }
}

impl<O> History<O> {
    /// Awaits a call and records it. `operation` says what it was, with the reply if there is one. Only for code that is being
    /// simulated.
    pub async fn record<T, E: CallFailure>(
        &self,
        key: &str,
        call: impl IntoFuture<Output = Result<T, E>>,
        operation: impl FnOnce(Option<&T>) -> O,
    ) -> Result<T, E> {
        let start = now();
        let result = call.await;
        let (reply, end) = match &result {
            Ok(reply) => (Some(reply), Some(now())),
            Err(error) if error.may_have_taken_effect() => (None, None),
            Err(_) => return result,
        };
        let operation = operation(reply);
        let mut calls = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        calls.entry(key.to_owned()).or_default().push(Timed {
            start,
            end,
            operation,
        });
        drop(calls);
        result
    }

    /// Number of calls that were recorded.
    pub fn len(&self) -> usize {
        let calls = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        calls.values().map(Vec::len).sum()
    }

    /// Whether no call was recorded.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Checks all calls so far.
    ///
    /// # Errors
    ///
    /// What is wrong: the key, how many of its calls can be explained, and the calls that cannot follow them.
    pub fn check<M: Model<Operation = O>>(&self, model: &M) -> Result<(), String>
    where
        O: Debug,
    {
        let calls = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for (key, calls) in &*calls {
            match check(model, calls, BUDGET) {
                Verdict::Linearizable => {}
                Verdict::NotLinearizable(stuck) => {
                    let next: Vec<_> = stuck.next.iter().map(|at| &calls[*at].operation).collect();
                    return Err(format!(
                        "the calls for {key:?} are not linearizable: an order explains {} of {} replies and leads to {}, \
                         where none of these can follow: {next:?}",
                        stuck.explained, stuck.of, stuck.state
                    ));
                }
                Verdict::Unknown => {
                    return Err(format!(
                        "too many of the {} calls for {key:?} overlap to find an order: use more keys, or fewer callers",
                        calls.len()
                    ));
                }
            }
        }
        Ok(())
    }
}

/// The simulated time, which all callers share.
fn now() -> u64 {
    let elapsed = turmoil::sim_elapsed().expect("calls are recorded within the simulation");
    elapsed.as_nanos() as u64
}
