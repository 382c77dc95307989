//! How long the authorisation of a log's reader lasts (rule E24a).

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use funk::runtime::Environment;
use funk::time::Time;
use futures_util::future::BoxFuture;
use tokio::time::Sleep;

use crate::mutants::{Mutant, mutated};
use crate::types::limits::MAX_READER_AGE;

/// Ages differ by up to this much, so that readers that have begun together do not return together.
const SPREAD: Duration = Duration::from_secs(20);

/// Asks the program whether the reader still has access.
pub(super) type Recheck = Box<dyn FnMut() -> BoxFuture<'static, bool> + Send>;

pub(super) fn default_age(environment: &Environment) -> Duration {
    if mutated(Mutant::ReaderNeverRechecked) {
        return Duration::from_secs(365 * 24 * 3_600);
    }
    MAX_READER_AGE - Duration::from_millis(environment.next_seed() % SPREAD.as_millis() as u64)
}

/// The authorisation of a subscription's reader.
pub(super) struct Authorisation {
    environment: Environment,
    expires: Time,
    timer: Pin<Box<Sleep>>,
    recheck: Option<Recheck>,
    /// The call of `recheck` that must approve the time until `expires`.
    checking: Option<BoxFuture<'static, bool>>,
}

impl Authorisation {
    pub(super) fn new(environment: Environment, recheck: Option<Recheck>) -> Self {
        let expires = environment.now() + default_age(&environment);
        Self {
            timer: Box::pin(environment.sleep_until(expires)),
            environment,
            expires,
            recheck,
            checking: None,
        }
    }

    /// Makes the reader's next entry wait for a recheck.
    pub(super) fn expire(&mut self) {
        self.expires = self.environment.now();
    }

    /// Whether the reader may get an entry now. The task is woken when that may have changed.
    pub(super) fn poll_holds(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        loop {
            if let Some(checking) = &mut self.checking {
                if !ready!(checking.as_mut().poll(context)) {
                    return Poll::Ready(false);
                }
                self.checking = None;
            }
            // The timer may lag behind the clock.
            let is_running = self.timer.as_mut().poll(context).is_pending();
            if is_running && self.environment.now() < self.expires {
                return Poll::Ready(true);
            }
            let Some(mut recheck) = self.recheck.take() else {
                return Poll::Ready(false);
            };
            let checking = recheck();
            *self = Self::new(self.environment.clone(), Some(recheck));
            self.checking = Some(checking);
        }
    }
}
