//! Ends the process when a step of a simulation never returns, and says in which run.
//!
//! Simulated time stands still while a node is in an endless loop, so no invariant can see one. A thread cannot be stopped
//! from outside, so the whole process has to go.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A step that is seen this often in a row never ends; ordinary ones take less than a millisecond. Looks are counted rather than
/// time, so that a process may be suspended.
const LOOKS: u32 = 60;

/// Watches the steps of one run until it is dropped. If one takes a minute, it names the run and exits the process with status 1.
#[derive(Debug)]
pub struct Watchdog {
    /// Counts beginnings and ends of steps, so it is odd during one.
    edges: Arc<AtomicU64>,
    _alive: mpsc::Sender<()>,
}

impl Watchdog {
    /// `run` names the run in the last message.
    pub fn new(run: String) -> Self {
        Self::with(POLL_INTERVAL, move || {
            let limit = POLL_INTERVAL * LOOKS;
            // Not `eprintln`: what a test prints that way is lost when the process exits.
            let _ = writeln!(
                std::io::stderr(),
                "{run} FAILED: one step has not ended in {limit:?}, so a node is in an endless loop. Replay it, and take a backtrace with a debugger"
            );
            std::process::exit(1);
        })
    }

    #[allow(clippy::disallowed_methods, reason = "it is no part of any run")]
    fn with(look_every: Duration, on_hang: impl FnOnce() + Send + 'static) -> Self {
        let edges = Arc::new(AtomicU64::new(0));
        let (_alive, dropped) = mpsc::channel();
        let watched = edges.clone();
        std::thread::spawn(move || {
            let mut seen = Seen::default();
            while dropped.recv_timeout(look_every) == Err(RecvTimeoutError::Timeout) {
                if seen.look(watched.load(Ordering::Relaxed)) == LOOKS {
                    return on_hang();
                }
            }
        });
        Self { edges, _alive }
    }

    /// Takes one step. It has ended if it panics, too.
    pub fn watch<T>(&self, step: impl FnOnce() -> T) -> T {
        struct Step<'a>(&'a AtomicU64);
        impl Drop for Step<'_> {
            fn drop(&mut self) {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        }
        self.edges.fetch_add(1, Ordering::Relaxed);
        let _step = Step(&self.edges);
        step()
    }
}

#[derive(Default)]
struct Seen {
    edges: u64,
    looks: u32,
}

impl Seen {
    /// Returns how often in a row the same step has been seen.
    fn look(&mut self, edges: u64) -> u32 {
        let is_in_step = !edges.is_multiple_of(2);
        let before = if edges == self.edges { self.looks } else { 0 };
        (self.edges, self.looks) = (edges, before + u32::from(is_in_step));
        self.looks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_that_does_not_end_is_reported() {
        let (report, reported) = mpsc::channel();
        let watchdog = Watchdog::with(Duration::from_micros(1), move || report.send(()).unwrap());
        watchdog.watch(|| reported.recv_timeout(Duration::from_secs(60)).unwrap());
    }

    #[test]
    fn progress_and_pauses_between_steps_are_no_hang() {
        let mut seen = Seen::default();
        let looks = [1, 1, 1, 3, 3, 4, 4, 4, 5].map(|edges| seen.look(edges));
        assert_eq!(looks, [1, 2, 3, 1, 2, 0, 0, 0, 1]);
    }
}
