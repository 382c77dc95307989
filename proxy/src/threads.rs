//! How many threads a node or a proxy runs, and how a single thread takes on a burst of requests.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::task::Poll;
use std::thread::available_parallelism;

use tokio::runtime::{Builder, Runtime};

/// With so few processors a second worker competes with other programs, and waking it costs more than it saves.
const MAX_PROCESSORS_FOR_ONE_THREAD: usize = 2;
/// Requests of a burst that a single thread passes on before it begins the others.
const FIRST_BATCH: usize = 16;

thread_local! {
    /// Requests that have arrived since this thread last ran out of tasks. `None` if the runtime has several threads.
    static BURST: Cell<Option<usize>> = const { Cell::new(None) };
    /// Whether this thread has written a request or a response since then. `None` if the runtime has several threads.
    static HAS_WRITTEN: Cell<Option<bool>> = const { Cell::new(None) };
}

/// The runtime of a node. `TOKIO_WORKER_THREADS` overrides the choice.
pub fn runtime() -> io::Result<Runtime> {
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

pub(crate) fn single_threaded() -> io::Result<Runtime> {
    Builder::new_current_thread()
        .on_thread_park(|| {
            BURST.set(Some(0));
            HAS_WRITTEN.set(Some(false));
        })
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

/// Lets the other ready tasks run before this one writes a request or a response, unless it is the first of a burst.
///
/// Each write wakes the process at the other end, which often preempts this thread and evicts its code from the processor's cache.
/// Writes that follow each other directly share that cost.
pub(crate) async fn group_write() {
    let earlier = HAS_WRITTEN.get();
    HAS_WRITTEN.set(earlier.map(|_| true));
    let mut must_yield = earlier == Some(true);
    // Not `yield_now`, which would also wait for the tasks that the kernel's next events wake.
    poll_fn(|cx| {
        if !std::mem::take(&mut must_yield) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;

    /// Like a request, this arrives through the reactor, which the thread asks when it has run out of tasks.
    async fn next_burst() {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.writable().await.unwrap();
    }

    /// How many requests of a burst begin at once.
    async fn begun(requests: usize) -> usize {
        next_burst().await;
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

    /// The order in which three tasks prepare (`p`) and write (`w`).
    async fn steps() -> String {
        next_burst().await;
        let (done, steps) = mpsc::channel();
        let task = |done: mpsc::Sender<char>| async move {
            done.send('p').unwrap();
            group_write().await;
            done.send('w').unwrap();
        };
        join_all([(); 3].map(|()| tokio::spawn(task(done.clone())))).await;
        steps.try_iter().collect()
    }

    #[test]
    fn a_single_thread_makes_the_first_write_of_each_burst_at_once_and_the_others_together() {
        let single = single_threaded().unwrap();
        for _ in 0..2 {
            assert_eq!(single.block_on(steps()), "pwppww");
        }
    }

    #[test]
    fn several_threads_write_at_once() {
        let writes = async { [(); 3].map(|()| group_write().now_or_never()) };
        let several = Runtime::new().unwrap();
        let written = several.block_on(several.spawn(writes)).unwrap();
        assert_eq!(written, [Some(()); 3]);
    }
}
