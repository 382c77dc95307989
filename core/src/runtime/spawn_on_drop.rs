//! A future that runs to completion even if its caller is cancelled.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::Environment;

/// Runs `work` in the awaiting task, which saves two thread switches. If it is dropped early, the rest is spawned as a task.
pub(crate) struct SpawnOnDrop<T: Send + 'static> {
    /// `None` once it has completed.
    work: Option<BoxFuture<'static, T>>,
    environment: Environment,
}

impl<T: Send + 'static> SpawnOnDrop<T> {
    pub(crate) fn new(
        environment: Environment,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Self {
        let work = Some(work.boxed());
        Self { work, environment }
    }
}

impl<T: Send + 'static> Future for SpawnOnDrop<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let work = self.work.as_mut().expect("polled after completion");
        let done = ready!(work.as_mut().poll(cx));
        self.work = None;
        Poll::Ready(done)
    }
}

impl<T: Send + 'static> Drop for SpawnOnDrop<T> {
    fn drop(&mut self) {
        let Some(work) = self.work.take() else { return };
        // Without a runtime, the whole node is stopping. After a panic, the future must not be polled again.
        if tokio::runtime::Handle::try_current().is_ok() && !std::thread::panicking() {
            self.environment.spawn(work);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_nobody_waits_for_any_more_is_done_all_the_same() {
        let environment = Environment::simulated(1, 1.0, Duration::ZERO);
        let (sender, done) = oneshot::channel();
        let clock = environment.clone();
        let work = SpawnOnDrop::new(environment.clone(), async move {
            clock.sleep(Duration::from_millis(50)).await;
            sender.send("done")
        });
        let given_up = environment.timeout(Duration::from_millis(10), work).await;
        assert!(given_up.is_none());
        assert_eq!(done.await, Ok("done"));
    }
}
