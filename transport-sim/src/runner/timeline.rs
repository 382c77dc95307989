//! The timeline of a run: its faults, the events of its nodes and their logs, each with the simulated time and the node's name.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::LazyLock;
use std::time::Duration;
use std::{fmt, io};

use tracing::Dispatch;
use tracing_subscriber::EnvFilter;

use crate::runtimes::Runtimes;

/// Replaces [`DEFAULT_FILTER`], as it does in production.
const LOG_VARIABLE: &str = "FUNK_LOG";
/// Only the program's own logs. Targets match by prefix, so `funk` alone would also hide a user's `funky`.
const DEFAULT_FILTER: &str = "info,funk::=off,funk_cluster=off,funk_http=off,funk_quic=off,funk_sim=off,funk_state=off,\
                              foca=off,openraft=off,quinn=off,turmoil=off";
/// Of a longer timeline only the end is kept.
const MAX_LINES: usize = 200_000;

thread_local! {
    static RECORDING: RefCell<Option<Timeline>> = const { RefCell::new(None) };
}

/// Two, although one is used. While a process has only one subscriber, `tracing` lets the thread that first reaches a log
/// statement decide for all threads whether it is enabled, and that can be the thread of another test.
static SUBSCRIBERS: LazyLock<[Dispatch; 2]> = LazyLock::new(|| [subscriber(), subscriber()]);

#[derive(Default)]
pub(crate) struct Timeline {
    lines: VecDeque<String>,
    dropped: u64,
    /// The simulated time at which the current step began.
    pub(crate) now: Duration,
    runtimes: Runtimes,
    is_printed: bool,
}

impl Timeline {
    /// Records what `run` does on this thread. `is_printed` also prints each line at once. `run` must not panic.
    pub(crate) fn record<T>(is_printed: bool, run: impl FnOnce() -> T) -> (T, Self) {
        RECORDING.set(Some(Self {
            is_printed,
            ..Self::default()
        }));
        let output = tracing::dispatcher::with_default(&SUBSCRIBERS[0], run);
        (output, RECORDING.take().unwrap_or_default())
    }

    fn push(&mut self, text: &str) {
        let node = self.runtimes.running_node();
        let (now, node) = (self.now.as_secs_f64(), node.as_deref().unwrap_or("-"));
        let line = format!("{now:8.3}s {node:6} {text}");
        if self.is_printed {
            eprintln!("{line}");
        }
        if self.lines.len() == MAX_LINES {
            self.lines.pop_front();
            self.dropped += 1;
        }
        self.lines.push_back(line);
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.dropped > 0 {
            writeln!(f, "({} earlier lines were dropped)", self.dropped)?;
        }
        self.lines.iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}

/// Adds a line to the timeline of the current run of a [`Runner`](super::Runner). Does nothing outside of one.
pub fn note(text: impl fmt::Display) {
    if is_recording() {
        // Before the borrow: formatting may log.
        let text = text.to_string();
        change(|timeline| timeline.push(&text));
    }
}

pub(crate) fn is_recording() -> bool {
    // The value is gone while the thread exits.
    RECORDING.try_with(|recording| recording.borrow().is_some()) == Ok(true)
}

/// Takes the time and the names of nodes from a simulation.
pub(crate) fn follow(now: Duration, runtimes: &Runtimes) {
    change(|timeline| (timeline.now, timeline.runtimes) = (now, runtimes.clone()));
}

fn change(change: impl FnOnce(&mut Timeline)) {
    RECORDING.with_borrow_mut(|recording| recording.as_mut().map(change));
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
