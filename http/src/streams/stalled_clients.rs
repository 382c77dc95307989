//! How a listener ends a connection, or an HTTP/2 stream, whose client accepts no more of its response.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use funk::runtime::Environment;
use funk::transport::BoxFuture;

use super::stalls::{STALL_TIME, Stalls};

/// Completes when a client that accepts nothing is to be disconnected: after a timeout, or earlier to keep the budget.
///
/// Create it when a write has to wait, and drop it when the write proceeds. It stays ready once it has completed.
pub struct Stall(Option<BoxFuture<'static, ()>>);

impl Stall {
    /// `unsent_bytes` is what the writer holds for the client.
    pub fn new(unsent_bytes: usize, timeout: Duration) -> Self {
        /// Shared by all listeners of the process. Simulated nodes have none.
        static CLIENTS: Stalls = Stalls::new();
        let environment = Environment::current();
        let stalled = environment.sleep(STALL_TIME);
        Self(Some(Box::pin(async move {
            let evicted = async {
                stalled.await;
                CLIENTS.evicted(unsent_bytes).await;
            };
            environment.timeout(timeout, evicted).await;
        })))
    }
}

impl Future for Stall {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(waiting) = &mut self.0 {
            ready!(waiting.as_mut().poll(cx));
            self.0 = None;
        }
        Poll::Ready(())
    }
}

tokio::task_local! {
    /// What the response of this task's HTTP/2 stream has done since the task last looked.
    static WAITING: Cell<Waiting>;
}

#[derive(Clone, Copy)]
enum Waiting {
    AsBefore,
    /// With so many bytes, for the client's window.
    ForClient(usize),
    ForProgram,
}

/// Records the unsent bytes if the response of this task has just yielded data. Hyper polls it again once the client has room for that.
pub fn set_waiting(unsent_bytes: Option<usize>) {
    let now = unsent_bytes.map_or(Waiting::ForProgram, Waiting::ForClient);
    let _ = WAITING.try_with(|waiting| waiting.set(now));
}

/// Runs the streams of an HTTP/2 connection. Drops one whose client [stalls](Stall) with this timeout, which resets it.
#[derive(Clone)]
pub struct StreamTasks(pub Duration);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamTasks {
    #[allow(
        clippy::disallowed_methods,
        reason = "simulated nodes have no listeners"
    )]
    fn execute(&self, stream: F) {
        let (mut stream, timeout) = (Box::pin(stream), self.0);
        let mut stall = None;
        let limited = poll_fn(move |cx| {
            if stream.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }
            match WAITING.with(|waiting| waiting.replace(Waiting::AsBefore)) {
                Waiting::AsBefore => {}
                Waiting::ForClient(bytes) => stall = Some(Stall::new(bytes, timeout)),
                Waiting::ForProgram => stall = None,
            }
            match &mut stall {
                Some(stall) => Pin::new(stall).poll(cx),
                None => Poll::Pending,
            }
        });
        tokio::spawn(WAITING.scope(Cell::new(Waiting::AsBefore), limited));
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures_util::FutureExt;
    use hyper::rt::Executor;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn streams_and_connections_share_the_budget() {
        const TIMEOUT: Duration = Duration::from_secs(60);
        /// The budget has room for one of these.
        const UNSENT_BYTES: usize = 200 << 20;
        let environment = Environment::current();
        let (alive, dropped) = oneshot::channel::<()>();
        StreamTasks(TIMEOUT).execute(async move {
            let _alive = alive;
            set_waiting(Some(UNSENT_BYTES));
            pending::<()>().await;
        });
        environment.sleep(TIMEOUT / 4).await;
        let mut connection = Stall::new(UNSENT_BYTES, TIMEOUT);
        let wait = environment.timeout(TIMEOUT / 4, &mut connection);
        assert!(wait.await.is_none());
        assert!(dropped.now_or_never().is_some());
        let wait = environment.timeout(TIMEOUT, &mut connection);
        assert!(wait.await.is_some() && connection.now_or_never().is_some());
    }
}
