//! Openraft's view of the seam: its tasks, timers, clock and chance are the node's.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::io;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt;
use openraft_rt::deterministic_rng::DeterministicRng;
use openraft_rt::{AsyncRuntime, Instant, OptionalSend};
use openraft_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot, TokioRuntime, TokioWatch};
use pin_project_lite::pin_project;
use tokio::sync::oneshot;

use super::{Environment, Timer, on_local_reactor};
use crate::types::time::Time;
use crate::types::timeout_scale::TimeoutScale;

/// What openraft runs on: the node's environment, with every random number drawn from the task's seed.
pub(crate) type Runtime = DeterministicRng<NodeRuntime>;

/// Runs the future with a seed of its own; tasks that openraft spawns within derive theirs from it.
pub(super) fn seeded<F: Future>(seed: u64, future: F) -> impl Future<Output = F::Output> + use<F> {
    Runtime::scope(seed, future)
}

/// Openraft's instants are readings of the lease clock, so that its "last quorum ack" is the `q` of rule L3.
///
/// Its spans are those of its configuration, which cannot be changed while it runs. The protocol's pace can: so every span
/// that it adds to an instant, sleeps or waits for is stretched here by the present pace, and what it measures is shrunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct RaftInstant(pub(crate) Time);

fn stretched(duration: Duration) -> Duration {
    Environment::with_current(|current| current.raft_span(duration))
}

impl Add<Duration> for RaftInstant {
    type Output = Self;
    fn add(self, duration: Duration) -> Self {
        Self(self.0 + stretched(duration))
    }
}

impl AddAssign<Duration> for RaftInstant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for RaftInstant {
    type Output = Self;
    fn sub(self, duration: Duration) -> Self {
        Self(self.0 - stretched(duration))
    }
}

impl SubAssign<Duration> for RaftInstant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

impl Sub for RaftInstant {
    type Output = Duration;
    fn sub(self, earlier: Self) -> Duration {
        let pace = Environment::with_current(Environment::raft_pace);
        pace.shrink(self.0.since(earlier.0))
    }
}

impl Instant for RaftInstant {
    fn now() -> Self {
        Self(Environment::with_current(Environment::now))
    }
}

/// While the pace is slower than given, a sleep goes in steps of this length: if the pace becomes faster meanwhile, so does its rest.
/// Otherwise a leader's next heartbeat would come when its followers have long missed it.
const SLEEP_STEP: Duration = Duration::from_millis(20);

pin_project! {
    /// A sleep for a time of openraft's configuration, at whatever pace there is.
    #[derive(Debug)]
    pub(crate) struct ScaledSleep {
        #[pin]
        step: Timer,
        // As it is given, after this step.
        left: Duration,
    }
}

impl ScaledSleep {
    fn new(duration: Duration) -> Self {
        let (step, left) = next_step(duration);
        Self {
            step: Timer::new(Environment::with_current(|current| current.sleep(step))),
            left,
        }
    }
}

/// How long to sleep next, and the rest of the given span after that.
fn next_step(duration: Duration) -> (Duration, Duration) {
    let pace = Environment::with_current(Environment::raft_pace);
    let step = match pace > TimeoutScale::GIVEN {
        true => duration.min(pace.shrink(SLEEP_STEP)),
        false => duration,
    };
    (pace.stretch(step), duration - step)
}

impl Future for ScaledSleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut this = self.project();
        loop {
            ready!(this.step.as_mut().poll(cx));
            if this.left.is_zero() {
                return Poll::Ready(());
            }
            let (step, left) = next_step(*this.left);
            let sleep = Environment::with_current(|current| current.sleep(step));
            this.step.set(Timer::new(sleep));
            *this.left = left;
        }
    }
}

thread_local! {
    /// Whether the future that a [`Timeout`] has just polled waits in [`untimed`].
    static IS_UNTIMED: Cell<bool> = const { Cell::new(false) };
}

/// Waits without being cut off by a timeout of openraft's around the caller. Openraft has one interval of heartbeats for all members,
/// and gives up on each heartbeat after it: this is how some members get fewer, and how an answer that is a little late still counts.
pub(crate) async fn untimed<F: Future>(wait: F) -> F::Output {
    let mut wait = pin!(wait);
    poll_fn(|cx| {
        let polled = wait.as_mut().poll(cx);
        IS_UNTIMED.set(polled.is_pending());
        polled
    })
    .await
}

pin_project! {
    /// A timeout that respects [`untimed`].
    pub(crate) struct Timeout<F> {
        #[pin]
        timed: tokio::time::Timeout<F>,
    }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, tokio::time::error::Elapsed>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        IS_UNTIMED.set(false);
        match self.project().timed.poll(cx) {
            // Tokio polls the future before the timer, also once that has fired.
            Poll::Ready(Err(_)) if IS_UNTIMED.get() => Poll::Pending,
            polled => polled,
        }
    }
}

/// Implements openraft's runtime by the environment of the running task.
#[derive(Debug)]
pub(crate) struct NodeRuntime;

#[allow(clippy::disallowed_methods, reason = "the seam itself")]
impl AsyncRuntime for NodeRuntime {
    type JoinError = oneshot::error::RecvError;
    // Not tokio's handle: that completes only when the application's runtime gets to the task, even if the standby has run it.
    type JoinHandle<T: OptionalSend + 'static> = oneshot::Receiver<T>;
    type Sleep = ScaledSleep;
    type Instant = RaftInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = TokioMpsc;
    type Watch = TokioWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let environment = Environment::current();
        let (sender, output) = oneshot::channel();
        let gated = environment.gated(future.map(|output| drop(sender.send(output))).boxed());
        let task = super::CURRENT.scope(environment.clone(), gated);
        tokio::spawn(environment.adopt(task.boxed()));
        output
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        ScaledSleep::new(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        // A hair later rather than earlier: whoever wakes finds the deadline reached.
        ScaledSleep::new(deadline - RaftInstant::now() + Duration::from_nanos(1))
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        let duration = |current: &Environment| current.true_span(current.raft_timeout(duration));
        let timed =
            on_local_reactor(|| tokio::time::timeout(Environment::with_current(duration), future));
        Timeout { timed }
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        let left = |current: &Environment| current.true_span(deadline.0.since(current.now()));
        let timed =
            on_local_reactor(|| tokio::time::timeout(Environment::with_current(left), future));
        Timeout { timed }
    }

    fn is_panic(_: &Self::JoinError) -> bool {
        // Openraft aborts no task, and nothing asks once the runtime has shut down.
        true
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(_threads: usize) -> Self {
        Self
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        // Only openraft's own test suites call this; they need a runtime of their own.
        TokioRuntime::new(2).block_on(Environment::current().scope(future))
    }

    fn spawn_blocking<F, T>(job: F) -> impl Future<Output = Result<T, io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let environment = Environment::current();
        async move {
            let result = environment.blocking(job).await;
            result.ok_or_else(|| io::Error::other("a blocking job panicked"))
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the test watches from outside")]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_sleep_that_has_begun_follows_the_pace() {
        let node = Environment::simulated(1, 1.0, Duration::ZERO);
        let ms = Duration::from_millis;
        let slower = TimeoutScale::from_hundredths(800);
        for (before, after, wakes_after) in [
            (slower, TimeoutScale::GIVEN, 100..=115),
            (slower, slower, 160..=162),
        ] {
            node.set_raft_time(before, Duration::ZERO);
            let begun = tokio::time::Instant::now();
            let tick = node
                .spawn(async move { NodeRuntime::sleep_until(RaftInstant::now() + ms(20)).await });
            tokio::time::sleep(ms(90)).await;
            node.set_raft_time(after, Duration::ZERO);
            tick.await.unwrap();
            let took = begun.elapsed().as_millis();
            assert!(wakes_after.contains(&took), "{took} ms");
        }
    }
}
