//! Keeps a panic in a task of `tokio::spawn` from aborting the process.
//!
//! Turmoil tells tokio to shut a runtime down after such a panic, and has no option against that. Tokio then drops all tasks while its
//! scheduler is borrowed. Each destructor that wakes a task panics, and a second panic in one task aborts the process.
//!
//! So each host first spawns sentinels, which tokio drops first. A sentinel unwinds out of that shutdown, to the simulation's step. The
//! other tasks are later dropped with their runtime, which is safe.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// Tokio spreads its tasks over a few lists, and begins with the oldest task of one. It also looks at its shared queue after every 31
/// polls, so this number does not change the order of other tasks.
const SENTINELS: usize = 31;

thread_local! {
    /// Within a step, only that shutdown drops a sentinel.
    static IS_IN_STEP: Cell<bool> = const { Cell::new(false) };
}

/// Unwinds with another sentinel as the payload. Tokio catches that twice, and then drops the payload without a guard.
struct Sentinel;

impl Drop for Sentinel {
    fn drop(&mut self) {
        if IS_IN_STEP.get() && !std::thread::panicking() {
            resume_unwind(Box::new(Self));
        }
    }
}

/// Call this in a new runtime, before any other task is spawned.
#[allow(clippy::disallowed_methods, reason = "they belong to the host")]
pub(crate) fn spawn() {
    for _ in 0..SENTINELS {
        let sentinel = Sentinel;
        tokio::spawn(async move {
            let _sentinel = sentinel;
            std::future::pending::<()>().await;
        });
    }
}

/// Runs one step of all hosts. Returns `None` if a panic has ended a runtime.
pub(crate) fn guard<T>(step: impl FnOnce() -> T) -> Option<std::thread::Result<T>> {
    IS_IN_STEP.set(true);
    let stepped = catch_unwind(AssertUnwindSafe(step));
    IS_IN_STEP.set(false);
    Some(stepped).filter(|stepped| !stepped.as_ref().is_err_and(|panic| panic.is::<Sentinel>()))
}
