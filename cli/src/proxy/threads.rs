//! How many threads a sidecar runs.

use std::io;
use std::thread::available_parallelism;

use tokio::runtime::{Builder, Runtime};

/// With so few processors a second worker competes with the program, and waking it costs more than it saves.
const MAX_PROCESSORS_FOR_ONE_THREAD: usize = 2;

/// The runtime of a sidecar. `TOKIO_WORKER_THREADS` overrides the choice.
pub(crate) fn runtime() -> io::Result<Runtime> {
    let is_small = available_parallelism()
        .is_ok_and(|processors| processors.get() <= MAX_PROCESSORS_FOR_ONE_THREAD);
    match is_small && std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        true => Builder::new_current_thread().enable_all().build(),
        false => Runtime::new(),
    }
}
