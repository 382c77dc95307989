//! [`Recording`]: all that is known about the run on this thread.

use std::cell::RefCell;
use std::sync::LazyLock;
use std::time::Duration;
use std::{fmt, io};

use funk_history::trace;
use tracing::Dispatch;
use tracing_subscriber::EnvFilter;

use super::aim::Aim;
use super::evidence::Evidence;
use super::handlers::{Handlers, Observer};
use super::summary::Coverage;
use super::tasks::Tasks;
use super::timeline::{Event, Subject, Timeline, Topic, WARNING};
use crate::Failure;
use crate::runtimes::Runtimes;
use crate::simulation::is_killed;

/// Replaces [`DEFAULT_FILTER`], as it does in production.
const LOG_VARIABLE: &str = "FUNK_LOG";
/// Only the program's own logs. Targets match by prefix, so `funk` alone would also hide a user's `funky`.
const DEFAULT_FILTER: &str = "info,funk::=off,funk_cluster=off,funk_http=off,funk_quic=off,funk_sim=off,funk_state=off,\
                              foca=off,openraft=off,quinn=off,turmoil=off";

thread_local! {
    static RECORDING: RefCell<Option<Recording>> = const { RefCell::new(None) };
}

/// Two, although one is used. While a process has only one subscriber, `tracing` lets the thread that first reaches a log
/// statement decide for all threads whether it is enabled, and that can be the thread of another test.
static SUBSCRIBERS: LazyLock<[Dispatch; 2]> = LazyLock::new(|| [subscriber(), subscriber()]);

#[derive(Default)]
pub(crate) struct Recording {
    pub(crate) seed: u64,
    pub(crate) timeline: Timeline,
    pub(crate) handlers: Handlers,
    pub(crate) evidence: Evidence,
    pub(crate) tasks: Tasks,
    /// A hash of the writes that were sent to the mock of a store.
    pub(super) writes: u64,
    /// The failure that a cluster has found when it was dropped.
    pub(crate) verdict: Option<Failure>,
    pub(super) coverage: Coverage,
    pub(crate) aim: Aim,
    /// The panics during the run on threads that may be the program's.
    pub(crate) unowned_panics: Vec<String>,
    /// The simulated time at which the current step began.
    pub(crate) now: Duration,
    pub(crate) runtimes: Runtimes,
    /// The node that has answered the latest call, until a `History` takes it.
    pub(crate) answered_by: Option<String>,
    /// Whether a `Runner` tries many seeds, so that some of them can have unusual settings.
    pub(crate) is_one_of_many: bool,
    /// Whether each event is also printed at once.
    pub(super) is_printed: bool,
}

impl Recording {
    /// Records what `run` does on this thread, with its logs. `run` must not panic.
    pub(super) fn record<T>(self, run: impl FnOnce() -> T) -> (T, Self) {
        self.begin();
        let output = tracing::dispatcher::with_default(&SUBSCRIBERS[0], run);
        (output, Self::end())
    }

    pub(super) fn begin(self) {
        RECORDING.set(Some(self));
        trace::observe(Some(&Observer));
    }

    pub(super) fn end() -> Self {
        trace::observe(None);
        RECORDING.take().unwrap_or_default()
    }

    pub(crate) fn push(&mut self, node: Option<String>, topic: Topic, key: &str, text: String) {
        let subject = Subject {
            key: key.to_owned(),
            ..Subject::default()
        };
        self.push_about(node, topic, subject, text);
    }

    /// Adds a line about the subject of the activity whose code is running, if there is one.
    pub(super) fn push_in_activity(&mut self, node: Option<String>, topic: Topic, text: String) {
        self.push_about(node, topic, self.handlers.current_subject(), text);
    }

    pub(crate) fn push_about(
        &mut self,
        node: Option<String>,
        topic: Topic,
        Subject { key, row, shards }: Subject,
        text: String,
    ) {
        let event = Event {
            at: self.now,
            node,
            topic,
            key,
            row,
            shards,
            text,
        };
        if self.is_printed {
            eprintln!("{event}");
        }
        self.timeline.push(event);
    }
}

/// Adds a line to the timeline of the current run of a [`Runner`](super::Runner). Does nothing outside of one.
pub fn note(text: impl fmt::Display) {
    note_about(Topic::Note, text);
}

/// Like [`note`], for a line that a report shows among the faults.
#[doc(hidden)]
pub fn note_fault(text: impl fmt::Display) {
    note_about(Topic::Fault, text);
}

/// Like [`note`], for a step of all wall clocks.
#[doc(hidden)]
pub fn note_skip(text: impl fmt::Display) {
    note_about(Topic::Skip, text);
}

/// Reports what may make a test weaker than it seems: among the faults if the run fails, and otherwise in the summary.
#[doc(hidden)]
pub fn warn(text: &str) {
    if with(|run| run.coverage.warnings.insert(text.to_owned())) == Some(true) {
        note_fault(format_args!("{WARNING} {text}"));
    }
}

/// The handlers that are running now.
#[doc(hidden)]
pub fn running_handlers() -> Vec<String> {
    with(|run| run.handlers.labels()).unwrap_or_default()
}

pub(crate) fn note_about(topic: Topic, text: impl fmt::Display) {
    if is_recording() {
        // Before the borrow: formatting may log.
        let text = text.to_string();
        with(|run| run.push_in_activity(run.runtimes.running_node(), topic, text));
    }
}

pub(crate) fn is_recording() -> bool {
    with(|_| ()).is_some()
}

/// Takes the time and the names of nodes from a simulation.
pub(crate) fn follow(now: Duration, runtimes: &Runtimes) {
    with(|run| (run.now, run.runtimes) = (now, runtimes.clone()));
}

/// Returns `None` if nothing is recorded. The destructors of a killed node are not, because their order differs between runs.
pub(crate) fn with<T>(change: impl FnOnce(&mut Recording) -> T) -> Option<T> {
    // The value is gone while the thread exits.
    let changed = RECORDING.try_with(|run| {
        run.borrow_mut()
            .as_mut()
            .filter(|_| !is_killed())
            .map(change)
    });
    changed.ok()?
}

fn subscriber() -> Dispatch {
    let filter = std::env::var(LOG_VARIABLE);
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::new(filter.as_deref().unwrap_or(DEFAULT_FILTER)))
        .without_time()
        .with_ansi(false)
        .with_writer(|| Log)
        .into()
}

/// The subscriber writes each event in one piece.
struct Log;

impl io::Write for Log {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        note(String::from_utf8_lossy(text).trim());
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
