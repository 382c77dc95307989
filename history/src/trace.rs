//! What a program's handlers do, reported to a simulation on the same thread. This is not public API.
//!
//! The core and the entities report, and the simulator observes. They do not depend on the simulator, so they meet it here. Without an
//! observer, a handler costs one read of a thread-local variable.

use std::cell::Cell;
use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use crate::copies::Application;

thread_local! {
    static OBSERVER: Cell<Option<&'static dyn Observer>> = const { Cell::new(None) };
}

/// Keeps a task at a moment while a fault takes effect.
pub type Hold = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Sees the handlers that run on one thread.
pub trait Observer {
    /// The program has this handler.
    fn declare(&self, handler: Handler);
    /// A handler begins. Returns the number of this activity.
    fn begin(&self, activity: Activity) -> u64;
    /// An activity has reached a stage.
    fn reach(&self, activity: u64, stage: Stage) -> Option<Hold>;
    /// The code that runs from now on belongs to this activity, or to none if it is 0. Returns the previous one.
    fn switch_to(&self, activity: u64) -> u64;
    /// A call has ended for its caller.
    fn called(&self, key: String, outcome: Called);
    /// The program has made an error that no fault can cause.
    fn defect(&self, text: String);
    /// The running node's replicated state has applied an entry.
    fn applied(&self, application: Application);
    /// The running code begins a sleep.
    fn sleeps(&self, span: Duration);
}

/// What makes a handler run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Source {
    /// An HTTP request.
    Route,
    /// A typed message whose sender waits for the reply.
    Call,
    /// A durable message.
    Message,
    /// A timer.
    Timer,
    /// An attempt of a job.
    Job,
    /// An attempt of the handler of a job's failure.
    FailedJob,
    /// The action of a step.
    Step,
    /// A job's transaction.
    Update,
    /// A call of a service on the core.
    Service,
    /// A hook of such a service, or a method of its replicated state.
    Hook,
    /// A task of the leader.
    Task,
    /// An entry that the program proposes.
    Proposal,
    /// A write to the mock of an outside store.
    Write,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Route => "route",
            Self::Call | Self::Service => "call",
            Self::Message => "message",
            Self::Timer => "timer",
            Self::Job => "job",
            Self::FailedJob => "failure of job",
            Self::Step => "step",
            Self::Update => "update",
            Self::Hook => "hook",
            Self::Task => "task",
            Self::Proposal => "proposal",
            Self::Write => "write",
        })
    }
}

/// A piece of the program's code.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Handler {
    /// What makes it run.
    pub source: Source,
    /// The kind of its entities, or the name of its service. A route has none.
    pub kind: String,
    /// Its name. A handler that is declared for all names has none.
    pub name: String,
}

impl Handler {
    /// Creates one from its fields.
    pub fn new(source: Source, kind: &str, name: impl fmt::Display) -> Self {
        Self {
            source,
            kind: kind.to_owned(),
            name: name.to_string(),
        }
    }

    /// One run of it.
    pub fn on(self, key: &[u8], attempt: u32) -> Activity {
        let key = String::from_utf8_lossy(key).into_owned();
        Activity {
            handler: self,
            key,
            attempt,
            shards: Vec::new(),
            detail: String::new(),
        }
    }
}

/// One run of a handler.
#[derive(Clone, Debug)]
pub struct Activity {
    /// What runs.
    pub handler: Handler,
    /// Empty for a request without a key.
    pub key: String,
    /// Counted from 1.
    pub attempt: u32,
    /// The shards that it concerns, each with its fencing token if it has one.
    pub shards: Vec<(u32, Option<u64>)>,
    /// What else the timeline says about its begin.
    pub detail: String,
}

/// How a call has ended for its caller.
#[derive(Clone, Debug)]
pub enum Called {
    /// This node has answered it.
    Answered(String),
    /// It has failed with this error.
    Failed(String),
}

/// How far an activity has come.
#[derive(Clone, Debug)]
pub enum Stage {
    /// The program's hook is about to run.
    Entered,
    /// The program's code has returned, and its result is about to be committed or sent.
    Returned,
    /// This content is queued for the commit.
    Writes(String),
    /// The commit is durable, and no caller knows that yet.
    Committed,
    /// It has ended in another way, which the text describes.
    Ended(String),
    /// It has ended with this error.
    Failed(String),
    /// Its task has dropped it.
    Dropped,
}

/// Sets or removes the observer of this thread.
pub fn observe(observer: Option<&'static dyn Observer>) {
    OBSERVER.set(observer);
}

/// Tells the observer, if there is one, which handlers the program has.
pub fn declare(handlers: impl FnOnce() -> Vec<Handler>) {
    if let Some(observer) = OBSERVER.get() {
        handlers()
            .into_iter()
            .for_each(|handler| observer.declare(handler));
    }
}

/// Tells the observer, if there is one, how a call has ended for its caller.
#[inline]
pub fn called(describe: impl FnOnce() -> (String, Called)) {
    if let Some(observer) = OBSERVER.get() {
        let (key, outcome) = describe();
        observer.called(key, outcome);
    }
}

/// Tells the observer, if there is one, of an error of the program that no fault can cause.
pub fn defect(describe: impl FnOnce() -> String) {
    if let Some(observer) = OBSERVER.get() {
        observer.defect(describe());
    }
}

/// Shows the observer, if there is one, what an entry has done to the replicated state.
pub fn applied(describe: impl FnOnce() -> Application) {
    if let Some(observer) = OBSERVER.get() {
        observer.applied(describe());
    }
}

/// Tells the observer, if there is one, that the running code begins a sleep.
#[inline]
pub fn sleeps(span: Duration) {
    if let Some(observer) = OBSERVER.get() {
        observer.sleeps(span);
    }
}

/// Whether this thread has an observer.
#[inline]
pub fn is_observed() -> bool {
    OBSERVER.get().is_some()
}

/// Reports the stages of one activity. It is empty without an observer, and then calls none of its arguments.
#[derive(Clone, Default, Debug)]
pub struct Trace(Option<Arc<Observed>>);

#[derive(Debug)]
struct Observed(u64);

impl Drop for Observed {
    fn drop(&mut self) {
        if let Some(observer) = OBSERVER.get() {
            observer.reach(self.0, Stage::Dropped);
        }
    }
}

impl Trace {
    /// Reports that an activity begins.
    #[inline]
    pub fn begin(activity: impl FnOnce() -> Activity) -> Self {
        Self(
            OBSERVER
                .get()
                .map(|observer| Arc::new(Observed(observer.begin(activity())))),
        )
    }

    /// Reports a stage at which no fault is aimed.
    #[inline]
    pub fn note(&self, stage: impl FnOnce() -> Stage) {
        self.report(stage);
    }

    /// Reports a stage, and waits there if a fault is aimed at it.
    pub async fn reach(&self, stage: impl FnOnce() -> Stage) {
        if let Some(hold) = self.report(stage) {
            hold.await;
        }
    }

    /// Runs a future as part of this activity, so that its notes and writes get the activity's key.
    pub async fn scope<F: Future>(&self, future: F) -> F::Output {
        struct Restore(&'static dyn Observer, u64);
        impl Drop for Restore {
            fn drop(&mut self) {
                self.0.switch_to(self.1);
            }
        }
        let mut future = pin!(future);
        poll_fn(|cx| {
            let observed = self.0.as_ref().zip(OBSERVER.get());
            let _restore =
                observed.map(|(own, observer)| Restore(observer, observer.switch_to(own.0)));
            future.as_mut().poll(cx)
        })
        .await
    }

    #[inline]
    fn report(&self, stage: impl FnOnce() -> Stage) -> Option<Hold> {
        let activity = self.0.as_ref()?.0;
        OBSERVER.get()?.reach(activity, stage())
    }
}
