//! Several messages in one packet.
//!
//! Quinn's driver of a connection is woken by the first task that writes, and sends at once. If more tasks are ready to write, each
//! message travels in a packet of its own, and a packet costs more than a message. So on a busy connection the driver lets the
//! tasks that are ready go first. With one call at a time there is nothing to wait for, and waiting would cost a third of its time.
//!
//! A connection that has been quiet waits as well, until its thread has nothing else to do. What wakes it is usually a ping and a
//! heartbeat, or the answers to both, which take different numbers of steps to get here.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use funk::runtime::Environment;

/// While waiting is of no use, it is tried again so often. A prime, so that under a periodic load the tries do not all fall on the
/// last poll of a burst, after which nothing is written.
const TRY_EVERY: u32 = 251;
/// If something was written meanwhile, the driver waits so many times more: it is also woken by what arrives.
const GOES_ON: u32 = 16;
/// A driver that has not run for this long has been quiet.
const QUIET: Duration = Duration::from_millis(4);
/// How often it waits after that: for what arrives, and for the answers.
const WAITS_AFTER_QUIET: u32 = 2;

type Driver = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Counts what is written to the connections of one port. Cheap to clone; clones share the count.
#[derive(Clone, Debug, Default)]
pub(crate) struct Writes(Arc<AtomicUsize>);

impl Writes {
    pub(crate) fn add(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Lets a driver wait for others when that is of use.
    pub(crate) fn gathered(
        &self,
        driver: Driver,
        environment: Environment,
    ) -> impl Future<Output = ()> + Send + use<> {
        Gathered {
            driver,
            writes: self.clone(),
            waits_since: None,
            patience: 0,
            polls: 0,
            ran_at: environment.monotonic(),
            environment,
            long_waits: 0,
            has_waited_long: false,
        }
    }
}

struct Gathered {
    driver: Driver,
    writes: Writes,
    /// The count when it began to wait.
    waits_since: Option<usize>,
    /// How often it waits yet.
    patience: u32,
    polls: u32,
    environment: Environment,
    ran_at: Duration,
    /// How often it waits yet because it has been quiet.
    long_waits: u32,
    has_waited_long: bool,
}

impl Gathered {
    /// Whether everything else on this thread goes first, including the tasks that those wake.
    fn waits_long(&mut self, cx: &mut Context<'_>) -> bool {
        let now = self.environment.monotonic();
        let before = std::mem::replace(&mut self.ran_at, now);
        if std::mem::take(&mut self.has_waited_long) || self.waits_since.is_some() {
            return false;
        }
        if now >= before + QUIET {
            self.long_waits = WAITS_AFTER_QUIET;
        }
        if self.long_waits > 0 {
            self.long_waits -= 1;
            self.has_waited_long = pin!(tokio::task::yield_now()).poll(cx).is_pending();
        }
        self.has_waited_long
    }
}

impl Future for Gathered {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.waits_long(cx) {
            return Poll::Pending;
        }
        let count = self.writes.count();
        if let Some(before) = self.waits_since.take() {
            self.patience = match count == before {
                true => self.patience.saturating_sub(1),
                false => GOES_ON,
            };
        } else {
            self.polls = self.polls.wrapping_add(1);
            if self.patience > 0 || self.polls.is_multiple_of(TRY_EVERY) {
                self.waits_since = Some(count);
                // Behind all tasks that are ready.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
        self.driver.as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::iter::repeat_n;
    use std::sync::Mutex;
    use std::task::Waker;

    use super::*;

    const ROUNDS: usize = 2_000;

    /// How many turns a driver has when so many tasks write at once, again and again, after `singles` single writes.
    async fn turns(singles: usize, tasks: usize, is_gathered: bool) -> usize {
        let (writes, turns) = (Writes::default(), Writes::default());
        let waker: Arc<Mutex<Option<Waker>>> = Arc::default();
        let (woken, counted) = (waker.clone(), turns.clone());
        let driver: Driver = Box::pin(poll_fn(move |cx| {
            *woken.lock().unwrap() = Some(cx.waker().clone());
            counted.add();
            Poll::Pending
        }));
        // This clock all but stands still, so that a busy machine does not make the connection look quiet.
        let frozen = Environment::simulated(0, 1e-9, Duration::ZERO);
        let driver = match is_gathered {
            true => Environment::current().spawn(writes.gathered(driver, frozen)),
            false => Environment::current().spawn(driver),
        };
        let have_turns = async || {
            for _ in 0..4 {
                tokio::task::yield_now().await;
            }
        };
        have_turns().await;
        for tasks in repeat_n(1, singles).chain(repeat_n(tasks, ROUNDS)) {
            let write = |_| {
                let (writes, waker) = (writes.clone(), waker.clone());
                Environment::current().spawn(async move {
                    writes.add();
                    let waker = waker.lock().unwrap().take();
                    let _ = waker.map(Waker::wake);
                })
            };
            for task in (0..tasks).map(write).collect::<Vec<_>>() {
                task.await.unwrap();
            }
            have_turns().await;
        }
        driver.abort();
        turns.count()
    }

    /// One worker, which runs a task next that was woken by the last one, as tokio does in production.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_busy_driver_takes_together_what_all_have_written() {
        let compared = Environment::current().spawn(async {
            let alone = turns(0, 1, true).await;
            assert_eq!(alone, 1 + ROUNDS, "one for each message");
            let hasty = turns(0, 10, false).await;
            for singles in 0..3 {
                let gathered = turns(singles, 10, true).await;
                assert!(
                    gathered * 3 < hasty * 2,
                    "{gathered} turns instead of {hasty}, after {singles} single writes"
                );
            }
        });
        compared.await.unwrap();
    }
}
