//! [`Branches`]: what the concurrent parts of one attempt are doing, which decides when it ends (rule W8).

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use funk::runtime::Environment;
use tokio::sync::watch;

use crate::mutants::{Mutant, mutated};

/// How long a branch may take from one step to the next, while another waits.
pub(super) const SETTLING_TIME: Duration = Duration::from_millis(1);

/// Unlike `yield_now`, it does not wait for the runtime to poll its sockets.
pub(super) async fn poll_other_branches() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[derive(Default)]
struct State {
    /// The steps, waits and updates that have begun and not ended, and how many of them are pending.
    open: usize,
    pending: usize,
    steps: BTreeSet<String>,
    waits: BTreeSet<String>,
    error: Option<String>,
}

impl State {
    fn is_idle(&self) -> bool {
        self.pending > 0 && (self.open == self.pending || mutated(Mutant::WaitCutsStepsOff))
    }
}

#[derive(Default)]
pub(super) struct Branches(watch::Sender<State>);

/// Runs a function when it is dropped.
pub(super) struct OnDrop<F: FnMut()>(pub(super) F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

impl Branches {
    /// Counts an operation until the result is dropped.
    pub(super) fn open(&self) -> impl Send + Sync {
        self.0.send_modify(|state| state.open += 1);
        OnDrop(|| self.0.send_modify(|state| state.open -= 1))
    }

    /// Counts a step. `None` if it is running already.
    pub(super) fn open_step<'a>(&'a self, name: &'a str) -> Option<impl Send + Sync> {
        let is_new = self
            .0
            .send_if_modified(|state| state.steps.insert(name.to_owned()));
        is_new.then(|| {
            (
                self.open(),
                OnDrop(|| self.0.send_modify(|state| _ = state.steps.remove(name))),
            )
        })
    }

    /// Counts a wait. `None` if one of this name is open.
    pub(super) fn open_wait<'a>(&'a self, name: &'a str) -> Option<impl Send + Sync> {
        let is_new = self
            .0
            .send_if_modified(|state| state.waits.insert(name.to_owned()));
        let close = || self.0.send_modify(|state| _ = state.waits.remove(name));
        is_new.then(|| (self.open(), OnDrop(close)))
    }

    /// Counts an open operation as pending until it is `due`. If all are pending, the attempt ends before that.
    pub(super) async fn pause(&self, due: impl Future<Output = ()>) {
        self.0.send_modify(|state| state.pending += 1);
        let _pending = OnDrop(|| self.0.send_modify(|state| state.pending -= 1));
        due.await;
    }

    /// Ends the attempt with an error that the job cannot catch.
    pub(super) async fn abort<T>(&self, error: String) -> T {
        self.0
            .send_modify(|state| _ = state.error.get_or_insert(error));
        std::future::pending().await
    }

    pub(super) fn is_aborted(&self) -> bool {
        self.0.borrow().error.is_some()
    }

    /// Completes when all operations are pending, or one has aborted the attempt.
    pub(super) async fn stopped(&self) -> Result<(), String> {
        let mut state = self.0.subscribe();
        loop {
            _ = state
                .wait_for(|state| state.is_idle() || state.error.is_some())
                .await;
            Environment::current().sleep(SETTLING_TIME).await;
            if let Some(error) = state.borrow().error.clone() {
                return Err(error);
            }
            if state.borrow().is_idle() {
                return Ok(());
            }
        }
    }

    /// Completes when no step runs in a task that the handler has spawned.
    pub(super) async fn drained(&self) {
        _ = self
            .0
            .subscribe()
            .wait_for(|state| state.open == state.pending || state.error.is_some())
            .await;
    }
}
