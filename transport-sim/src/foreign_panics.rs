//! Handles a panic in a task of `tokio::spawn`. All other tasks belong to an `Environment`, which catches their panics.
//!
//! Turmoil tells tokio to shut the host's runtime down after such a panic, and has no option against that. Tokio panics again whenever a
//! destructor wakes a task during that shutdown, and a second panic in one destructor aborts the process.
//!
//! So the panic hook abandons the node's own tasks: they wake nothing, and need no waking. The tasks of `tokio::spawn` can still wake each
//! other. The hook therefore prints the seed and the cause at the next panic, before a possible abort.

use std::cell::RefCell;
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};

use funk::runtime::Environment;
use funk_history::panics::Panic;

thread_local! {
    static STEP: RefCell<Option<Step>> = const { RefCell::new(None) };
}

/// The step that runs on this thread.
struct Step {
    seed: u64,
    first: Option<Panic>,
    /// The environment of the node on which `first` happened.
    abandoned: Option<Environment>,
    is_announced: bool,
}

/// How a step has ended.
pub(crate) enum Stepped<T> {
    Returned(T),
    /// This panic has shut a runtime down.
    ShutDown(Panic),
    Unwound(Box<dyn std::any::Any + Send>),
}

/// Runs one step of all hosts.
pub(crate) fn guard<T>(seed: u64, step: impl FnOnce() -> T) -> Stepped<T> {
    let outer = STEP.replace(Some(Step {
        seed,
        first: None,
        abandoned: None,
        is_announced: false,
    }));
    let stepped = catch_unwind(AssertUnwindSafe(step));
    let step = STEP.replace(outer).expect("it was set above");
    if let Some(environment) = step.abandoned {
        environment.set_abandoned(false);
    }
    match (stepped, step.first) {
        (Ok(output), _) => Stepped::Returned(output),
        (Err(_), Some(panic)) => Stepped::ShutDown(panic),
        (Err(payload), None) => Stepped::Unwound(payload),
    }
}

/// Call this from the panic hook. `node` returns the environment of the running node.
pub(crate) fn on_panic(panic: &Panic, node: impl FnOnce() -> Option<Environment>) {
    if tokio::task::try_id().is_none() || Environment::current().is_simulated() {
        return;
    }
    _ = STEP.try_with(|step| {
        let mut step = step.borrow_mut();
        let Some(step) = step.as_mut() else { return };
        let Some(first) = &step.first else {
            step.first = Some(panic.clone());
            step.abandoned = node().inspect(|node| node.set_abandoned(true));
            return;
        };
        if !std::mem::replace(&mut step.is_announced, true) {
            let text = format!(
                "\nseed {}: {}\nTokio now drops the other tasks of `tokio::spawn`, which can abort the process. For a full report, \
                 start them with `Environment::current().spawn`.\n",
                step.seed, first.description
            );
            // Not `eprintln`: an abort would lose what the test harness has captured.
            _ = std::io::stderr().write_all(text.as_bytes());
        }
    });
}
