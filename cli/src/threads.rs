//! How many threads a node or a proxy runs.

use std::io;
use std::thread::available_parallelism;

use tokio::runtime::{Builder, Runtime};

/// With so few processors a second worker competes with other programs, and waking it costs more than it saves.
const MAX_PROCESSORS_FOR_ONE_THREAD: usize = 2;

/// The runtime of a node. `TOKIO_WORKER_THREADS` overrides the choice.
pub(crate) fn runtime() -> io::Result<Runtime> {
    let has_one_thread = match std::env::var_os("TOKIO_WORKER_THREADS") {
        Some(threads) => threads == "1",
        None => available_parallelism()
            .is_ok_and(|processors| processors.get() <= MAX_PROCESSORS_FOR_ONE_THREAD),
    };
    match has_one_thread {
        true => Builder::new_current_thread().enable_all().build(),
        false => Runtime::new(),
    }
}
