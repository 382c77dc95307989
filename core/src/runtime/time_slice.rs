//! Makes a loop of local calls share its thread.
//!
//! A call to a shard of this node often completes without ever waiting. Tokio's own budget counts operations, not time, and 128 calls
//! can take seconds.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use super::Environment;

/// How long a thread runs calls that never wait before it lets other tasks run.
const TIME_SLICE: Duration = Duration::from_micros(250);

thread_local! {
    /// Time that this thread has spent on such calls since it last yielded for them.
    static SPENT: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

impl Environment {
    /// Awaits `call`, and yields afterwards if it never waited and the thread's time slice is used up.
    pub(crate) async fn time_sliced<F: Future>(&self, mut call: Pin<&mut F>) -> F::Output {
        let (begun, mut polls) = (self.monotonic(), 0_u32);
        let output = poll_fn(|cx| {
            polls = polls.saturating_add(1);
            call.as_mut().poll(cx)
        });
        let output = output.await;
        // Simulated calls take no time, and must not depend on what the thread ran before.
        if polls == 1 && !self.is_simulated() {
            let spent = SPENT.take() + self.monotonic().saturating_sub(begun);
            match spent < TIME_SLICE {
                true => SPENT.set(spent),
                false => tokio::task::yield_now().await,
            }
        }
        output
    }
}
