//! What callers saw, and whether a correct service can have answered like that.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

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
pub struct History<O>(Arc<Mutex<BTreeMap<String, Calls<O>>>>);

/// The calls of one key.
#[derive(Debug)]
struct Calls<O> {
    ended: Vec<Timed<O>>,
    /// When each call began that is in flight.
    in_flight: Vec<u64>,
}

/// A call in flight. If it is dropped, as by a timeout or a crash of its caller, it may have taken effect.
struct InFlight<'a, O, F: FnOnce(Option<&T>) -> O, T> {
    history: &'a History<O>,
    key: &'a str,
    start: u64,
    operation: Option<F>,
    reply: PhantomData<fn(&T)>,
}

impl<O, F: FnOnce(Option<&T>) -> O, T> InFlight<'_, O, F, T> {
    fn record(&mut self, reply: Option<&T>) {
        if let Some(operation) = self.operation.take() {
            let call = Timed {
                start: self.start,
                end: reply.map(|_| now()),
                operation: operation(reply),
            };
            self.history
                .change(self.key, |calls| calls.ended.push(call));
        }
    }
}

impl<O, F: FnOnce(Option<&T>) -> O, T> Drop for InFlight<'_, O, F, T> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.record(None);
        }
        self.history.change(self.key, |calls| {
            let at = calls
                .in_flight
                .iter()
                .position(|start| *start == self.start);
            calls.in_flight.remove(at.expect("the call was added"));
        });
    }
}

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
    ///
    /// If the future is dropped, the call is recorded as one that may have taken effect.
    pub async fn record<T, E: CallFailure>(
        &self,
        key: &str,
        call: impl IntoFuture<Output = Result<T, E>>,
        operation: impl FnOnce(Option<&T>) -> O,
    ) -> Result<T, E> {
        let start = now();
        self.change(key, |calls| calls.in_flight.push(start));
        let mut in_flight = InFlight {
            history: self,
            key,
            start,
            operation: Some(operation),
            reply: PhantomData,
        };
        let result = call.await;
        match &result {
            Err(error) if !error.may_have_taken_effect() => in_flight.operation = None,
            result => in_flight.record(result.as_ref().ok()),
        }
        result
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Calls<O>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, key: &str, change: impl FnOnce(&mut Calls<O>)) {
        let none = Calls {
            ended: Vec::new(),
            in_flight: Vec::new(),
        };
        change(self.lock().entry(key.to_owned()).or_insert(none));
    }

    /// Number of calls that were recorded.
    pub fn len(&self) -> usize {
        self.lock().values().map(|calls| calls.ended.len()).sum()
    }

    /// Whether no call was recorded.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Checks all calls so far.
    ///
    /// The operation of a call in flight is not known yet, and could explain any later reply for its key. Such replies are judged only by
    /// a check after that call has ended or was dropped.
    ///
    /// # Errors
    ///
    /// What is wrong: the key, how many of its calls can be explained, and the calls that cannot follow them.
    pub fn check<M: Model<Operation = O>>(&self, model: &M) -> Result<(), String>
    where
        O: Debug,
    {
        for (
            key,
            Calls {
                ended: calls,
                in_flight,
            },
        ) in &mut *self.lock()
        {
            let known_until = in_flight.first().copied().unwrap_or(u64::MAX);
            calls.sort_by_key(|call| call.start >= known_until);
            let known = calls.partition_point(|call| call.start < known_until);
            let calls = &mut calls[..known];
            let ends = Vec::from_iter(
                calls
                    .iter_mut()
                    .map(|call| call.end.take_if(|end| *end >= known_until)),
            );
            let verdict = check(model, calls, BUDGET);
            for (call, end) in calls.iter_mut().zip(ends) {
                call.end = call.end.or(end);
            }
            match verdict {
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
