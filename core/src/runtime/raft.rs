//! Openraft's async runtime, implemented with the node's [`Environment`]: its tasks, timers, clock and randomness.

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
use tokio::sync::futures::OwnedNotified;
use tokio::sync::oneshot;

use super::{Environment, Timer};
use crate::types::time::Time;
use crate::types::timeout_scale::TimeoutScale;

/// What openraft runs on: the node's environment, with every random number drawn from the task's seed.
pub(crate) type Runtime = DeterministicRng<NodeRuntime>;

/// Runs the future with its own seed. Tasks that openraft spawns inside it derive their seeds from that one.
pub(super) fn seeded<F: Future>(seed: u64, future: F) -> impl Future<Output = F::Output> + use<F> {
    Runtime::scope(seed, future)
}

/// A reading of the lease clock. Openraft uses it as its instant, so that its "last quorum ack" is the `q` of rule L3.
///
/// Openraft's configured durations cannot change while it runs, but the timeout scale can. So every duration that openraft adds
/// to an instant, sleeps or waits for is multiplied here by the current scale, and every duration that it measures is divided.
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
        let scale = Environment::with_current(Environment::raft_pace);
        scale.shrink(self.0.since(earlier.0))
    }
}

impl Instant for RaftInstant {
    fn now() -> Self {
        Self(Environment::with_current(Environment::now))
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        let nanos = u64::try_from(stretched(duration).as_nanos()).ok()?;
        self.0.0.checked_add(nanos).map(Time).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        let nanos = u64::try_from(stretched(duration).as_nanos()).ok()?;
        self.0.0.checked_sub(nanos).map(Time).map(Self)
    }
}

pin_project! {
    /// A sleep for one of openraft's configured durations. While timeouts are scaled up, its remainder follows changes of the scale.
    /// Otherwise a leader's next heartbeat could come long after its followers had timed out.
    #[derive(Debug)]
    pub(crate) struct ScaledSleep {
        #[pin]
        timer: Timer,
        #[pin]
        rescaled: Option<OwnedNotified>,
        scale: TimeoutScale,
        // On the monotonic clock.
        until: Duration,
    }
}

impl ScaledSleep {
    fn new(duration: Duration) -> Self {
        Environment::with_current(|current| {
            // Before the scale is read, so that no change is missed.
            let rescaled = current.0.raft_rescaled.clone().notified_owned();
            let scale = current.raft_pace();
            let span = scale.stretch(duration);
            Self {
                timer: Timer::new(current.sleep(span)),
                rescaled: (scale > TimeoutScale::GIVEN).then_some(rescaled),
                scale,
                until: current.monotonic() + span,
            }
        })
    }
}

impl Future for ScaledSleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let this = self.as_mut().project();
            let polled = this.timer.poll(cx);
            let Some(rescaled) = this.rescaled.as_pin_mut().filter(|_| polled.is_pending()) else {
                return polled;
            };
            ready!(rescaled.poll(cx));
            let now = Environment::with_current(Environment::monotonic);
            let left = this.scale.shrink(this.until.saturating_sub(now));
            self.set(Self::new(left));
        }
    }
}

thread_local! {
    /// Whether the future that a [`Timeout`] has just polled waits in [`untimed`].
    static IS_UNTIMED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `wait` exempt from an enclosing openraft timeout.
///
/// Openraft has one heartbeat interval for all members, and warns of each heartbeat that takes longer. Those to non-voters do so on
/// purpose (rule L8).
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
    /// A timeout that respects [`untimed`], and follows its task to the standby thread: elections depend on one.
    pub(crate) struct Timeout<F> {
        #[pin]
        future: F,
        #[pin]
        timer: Timer,
    }
}

/// The error of a [`Timeout`].
#[derive(Debug, thiserror::Error)]
#[error("timed out")]
pub(crate) struct Elapsed;

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        IS_UNTIMED.set(false);
        match this.future.poll(cx) {
            Poll::Pending if !IS_UNTIMED.get() => this.timer.poll(cx).map(|()| Err(Elapsed)),
            polled => polled.map(Ok),
        }
    }
}

/// Implements openraft's runtime with the environment of the current task.
#[derive(Debug)]
pub(crate) struct NodeRuntime;

#[allow(clippy::disallowed_methods, reason = "the seam itself")]
impl AsyncRuntime for NodeRuntime {
    type JoinError = oneshot::error::RecvError;
    // Not tokio's handle: that completes only when the application's runtime gets to the task, even if the standby has run it.
    type JoinHandle<T: OptionalSend + 'static> = oneshot::Receiver<T>;
    type Sleep = ScaledSleep;
    type Instant = RaftInstant;
    type TimeoutError = Elapsed;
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
        let future = future.map(|output| drop(sender.send(output))).boxed();
        let gated = environment.gated(super::raft_log::without_heartbeats(future));
        let task = super::CURRENT.scope(environment.clone(), gated);
        tokio::spawn(environment.adopt(task.boxed()));
        output
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        ScaledSleep::new(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        // Rounds up, so that the deadline has passed when the task wakes.
        ScaledSleep::new(deadline - RaftInstant::now() + Duration::from_nanos(1))
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        let sleep = |current: &Environment| current.sleep(current.raft_timeout(duration));
        let timer = Timer::new(Environment::with_current(sleep));
        Timeout { future, timer }
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        let sleep = |current: &Environment| current.sleep_until(deadline.0);
        let timer = Timer::new(Environment::with_current(sleep));
        Timeout { future, timer }
    }

    fn is_panic(_: &Self::JoinError) -> bool {
        // Openraft aborts no task, and does not call this after the runtime has shut down.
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
            // 70 ms are left, which become an eighth or twice as much.
            (slower, TimeoutScale::GIVEN, 99..=100),
            (slower, TimeoutScale::from_hundredths(1_600), 230..=232),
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

    #[tokio::test(start_paused = true)]
    async fn a_sleep_wakes_only_at_its_end_while_the_scale_stays() {
        let node = Environment::simulated(1, 1.0, Duration::ZERO);
        node.set_raft_time(TimeoutScale::IDLE, Duration::ZERO);
        let polls = node.spawn(async {
            let (mut sleep, mut polls) = (pin!(NodeRuntime::sleep(Duration::from_millis(20))), 0);
            poll_fn(|cx| {
                polls += 1;
                sleep.as_mut().poll(cx).map(|()| polls)
            })
            .await
        });
        tokio::time::sleep(Duration::from_millis(90)).await;
        node.set_raft_time(TimeoutScale::IDLE, Duration::from_millis(1));
        assert_eq!(polls.await.unwrap(), 2);
    }
}
