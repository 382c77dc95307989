//! What callers saw, and whether a correct service can have answered like that.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use funk::internal::{CallOutcome, lock};
use funk_history::linearizability::{Timed, Verdict, check};
use funk_history::models::Model;

use crate::runner::recording;

/// Steps of the search for an order, for each key. Enough for thousands of calls, unless hundreds of them overlap.
const BUDGET: usize = 1_000_000;
/// Part of the error of [`History::check`].
pub(crate) const NOT_LINEARIZABLE: &str = "not linearizable";
/// How many earlier replies a failure lists, before the calls that cannot follow them.
const EARLIER_REPLIES: usize = 3;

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
    ended: Vec<(Timed<O>, Nodes)>,
    /// When each call began that is in flight.
    in_flight: Vec<u64>,
}

/// Who has made a call, and who has answered it. They are known only while a run is recorded.
#[derive(Debug, Default)]
struct Nodes {
    caller: Option<String>,
    owner: Option<String>,
}

/// A call in flight. If it is dropped, as by a timeout or a crash of its caller, it may have taken effect.
struct InFlight<'a, O, F: FnOnce(Option<&T>) -> O, T> {
    history: &'a History<O>,
    key: &'a str,
    start: u64,
    nodes: Nodes,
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
            let nodes = std::mem::take(&mut self.nodes);
            self.history
                .change(self.key, |calls| calls.ended.push((call, nodes)));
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
/// It is implemented for [`CallError`](funk::CallError), [`AskError`](funk::typed::AskError) the `Error` of entities, and
/// `Box<dyn Error + Send + Sync>`. A boxed error of any other type counts as one that may have taken effect.
pub trait CallFailure {
    /// Whether it may have.
    fn may_have_taken_effect(&self) -> bool;

    /// Its text, for a report.
    #[doc(hidden)]
    fn describe(&self) -> String {
        std::any::type_name::<Self>().to_owned()
    }
}

impl<E: CallOutcome> CallFailure for E {
    fn may_have_taken_effect(&self) -> bool {
        self.may_be_executed()
    }

    fn describe(&self) -> String {
        self.to_string()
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
        let (caller, began_calm) =
            recording::with(|run| (run.runtimes.running_node(), run.evidence.is_calm))
                .unwrap_or_default();
        let mut in_flight = InFlight {
            history: self,
            key,
            start,
            nodes: Nodes {
                caller,
                owner: None,
            },
            operation: Some(operation),
            reply: PhantomData,
        };
        let mut call = pin!(call.into_future());
        let result = poll_fn(|cx| {
            let take_owner = || recording::with(|run| run.answered_by.take()).flatten();
            // That of another call.
            take_owner();
            let polled = call.as_mut().poll(cx);
            in_flight.nodes.owner = take_owner().or(in_flight.nodes.owner.take());
            polled
        })
        .await;
        // Before the recording is borrowed: formatting may log.
        let outcome = result.as_ref().map(drop);
        let outcome = outcome.map_err(|error| {
            format!(
                "a call for {key:?} in a `History` has failed: {}",
                error.describe()
            )
        });
        recording::with(|run| {
            let was_calm = began_calm && run.evidence.is_calm;
            run.evidence.recorded.add(was_calm, outcome);
        });
        match &result {
            Err(error) if !error.may_have_taken_effect() => in_flight.operation = None,
            result => in_flight.record(result.as_ref().ok()),
        }
        result
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Calls<O>>> {
        lock(&self.0)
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
    /// What is wrong: the key, how many of its calls can be explained, and the calls that cannot follow them, with their times and nodes.
    pub fn check<M: Model<Operation = O>>(&self, model: &M) -> Result<(), String>
    where
        O: Debug,
    {
        self.lock()
            .iter_mut()
            .try_for_each(|(key, Calls { ended, in_flight })| {
                let known_until = in_flight.first().copied().unwrap_or(u64::MAX);
                ended.sort_by_key(|(call, _)| call.start >= known_until);
                let known = ended.partition_point(|(call, _)| call.start < known_until);
                let (mut calls, nodes): (Vec<_>, Vec<_>) = ended.drain(..known).unzip();
                let ends = Vec::from_iter(
                    calls
                        .iter_mut()
                        .map(|call| call.end.take_if(|end| *end >= known_until)),
                );
                let verdict = check(model, &calls, BUDGET);
                for (call, end) in calls.iter_mut().zip(ends) {
                    call.end = call.end.or(end);
                }
                ended.splice(..0, calls.into_iter().zip(nodes));
                judge(key, &ended[..known], verdict)
            })
    }
}

fn judge<O: Debug>(key: &str, calls: &[(Timed<O>, Nodes)], verdict: Verdict) -> Result<(), String> {
    let stuck = match verdict {
        Verdict::Linearizable => return Ok(()),
        Verdict::NotLinearizable(stuck) => stuck,
        Verdict::Unknown => {
            return Err(format!(
                "too many of the {} calls for {key:?} overlap to find an order: use more keys, or fewer callers",
                calls.len()
            ));
        }
    };
    let next = Vec::from_iter(stuck.next.iter().map(|at| &calls[*at]));
    let operations = Vec::from_iter(next.iter().map(|(call, _)| &call.operation));
    let mut text = format!(
        "the calls for {key:?} are {NOT_LINEARIZABLE}: an order explains {} of {} replies and leads to {}, \
         where none of these can follow: {operations:?}",
        stuck.explained, stuck.of, stuck.state
    );
    let Some((first, _)) = next
        .iter()
        .min_by_key(|(call, _)| call.end.unwrap_or(u64::MAX))
    else {
        return Err(text);
    };
    recording::with(|run| run.timeline.wrong_at = first.end.map(Duration::from_nanos));
    let earlier = calls
        .iter()
        .filter(|(call, _)| call.end.is_some_and(|end| end <= first.start));
    let earlier = Vec::from_iter(earlier.rev().take(EARLIER_REPLIES));
    for call in earlier.into_iter().rev() {
        text += &format!("\n  earlier:       {}", describe(call));
    }
    for call in next {
        text += &format!("\n  cannot follow: {}", describe(call));
    }
    Err(text)
}

fn describe<O: Debug>((call, nodes): &(Timed<O>, Nodes)) -> String {
    let seconds = |nanos| format!("{:.3}s", Duration::from_nanos(nanos).as_secs_f64());
    let end = call
        .end
        .map_or_else(|| "an unknown time".to_owned(), seconds);
    let mut text = format!("{:?} from {} to {end}", call.operation, seconds(call.start));
    text.extend(
        nodes
            .caller
            .iter()
            .map(|caller| format!(", called by {caller}")),
    );
    text.extend(
        nodes
            .owner
            .iter()
            .map(|owner| format!(", answered by {owner}")),
    );
    text
}

/// The simulated time, which all callers share.
fn now() -> u64 {
    let elapsed = turmoil::sim_elapsed().expect("calls are recorded within the simulation");
    elapsed.as_nanos() as u64
}
