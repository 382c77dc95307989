//! How many threads a node or a proxy runs, and how a single thread takes on a burst of requests.

use std::cell::Cell;
use std::io;
use std::thread::available_parallelism;

use tokio::runtime::{Builder, Runtime};

/// With so few processors a second worker competes with other programs, and waking it costs more than it saves.
const MAX_PROCESSORS_FOR_ONE_THREAD: usize = 2;
/// Requests of a burst that a single thread passes on before it begins the others.
const FIRST_BATCH: usize = 16;

thread_local! {
    /// Requests that have arrived since this thread last ran out of tasks. `None` if the runtime has several threads.
    static BURST: Cell<Option<usize>> = const { Cell::new(None) };
}

/// The runtime of a node. `TOKIO_WORKER_THREADS` overrides the choice.
pub(crate) fn runtime() -> io::Result<Runtime> {
    let has_one_thread = match std::env::var_os("TOKIO_WORKER_THREADS") {
        Some(threads) => threads == "1",
        None => available_parallelism()
            .is_ok_and(|processors| processors.get() <= MAX_PROCESSORS_FOR_ONE_THREAD),
    };
    match has_one_thread {
        true => single_threaded(),
        false => Runtime::new(),
    }
}

fn single_threaded() -> io::Result<Runtime> {
    Builder::new_current_thread()
        .on_thread_park(|| BURST.set(Some(0)))
        .enable_all()
        .build()
}

/// Lets the first requests of a burst leave for their owners before this one begins.
///
/// A single thread runs its tasks in order, so QUIC would send nothing until the whole burst is prepared, and this node and the
/// owners would take turns to be idle. Taking fewer events from the kernel at a time has the same effect, but hides an overload from
/// the standby thread, and so risks the lease.
pub(crate) async fn pace_burst() {
    let earlier = BURST.get();
    BURST.set(earlier.map(|count| count.saturating_add(1)));
    if earlier.is_some_and(|count| count >= FIRST_BATCH) {
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// How many requests of a burst begin at once.
    async fn begun(requests: usize) -> usize {
        // Like a request, this arrives through the reactor, which the thread asks when it has run out of tasks.
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.writable().await.unwrap();
        let begun = (0..requests).filter_map(|_| pace_burst().now_or_never());
        begun.count()
    }

    #[test]
    fn a_single_thread_begins_a_batch_of_each_burst_and_several_threads_begin_all() {
        let several = Runtime::new().unwrap();
        assert_eq!(several.block_on(several.spawn(begun(40))).unwrap(), 40);
        let single = single_threaded().unwrap();
        for (requests, expected) in [(40, FIRST_BATCH), (1, 1), (40, FIRST_BATCH)] {
            // Ends the yields of the previous burst.
            single.block_on(tokio::task::yield_now());
            assert_eq!(single.block_on(begun(requests)), expected);
        }
    }
}
