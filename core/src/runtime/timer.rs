//! A timer for essential tasks.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::Sleep;

use super::Environment;
use super::standby::{is_on_standby, on_local_reactor};

/// Postponing a sleep is cheap, but tokio still wakes at its old deadline. A timer that is reset to this span or more belongs to
/// something idle, for which that wake-up costs more than a new sleep.
const REPLACE_FROM: Duration = Duration::from_secs(1);

pin_project_lite::pin_project! {
    /// A sleep that follows its task to the standby thread and back. One that stayed on an overloaded runtime would fire late.
    #[derive(Debug)]
    pub struct Timer {
        #[pin]
        sleep: Sleep,
        is_on_standby: bool,
    }
}

impl Timer {
    /// Wraps a sleep that the calling thread has just got from its [`Environment`].
    pub fn new(sleep: Sleep) -> Self {
        let is_on_standby = is_on_standby();
        Self {
            sleep,
            is_on_standby,
        }
    }

    /// Makes it fire after `span` from now. It must be polled again.
    pub fn reset(mut self: Pin<&mut Self>, environment: &Environment, span: Duration) {
        // The environment knows how the node's clock relates to tokio's.
        let sleep = environment.sleep(span);
        if span < REPLACE_FROM {
            self.project().sleep.reset(sleep.deadline());
        } else {
            self.set(Self::new(sleep));
        }
    }
}

impl Future for Timer {
    type Output = ();

    #[allow(clippy::disallowed_methods, reason = "the seam itself")]
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut this = self.project();
        if *this.is_on_standby != is_on_standby() {
            *this.is_on_standby = !*this.is_on_standby;
            let deadline = this.sleep.deadline();
            let moved = on_local_reactor(|| tokio::time::sleep_until(deadline));
            this.sleep.set(moved);
        }
        this.sleep.poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_timer_that_is_reset_to_a_long_span_does_not_wake_at_its_old_deadline() {
        let parks = |first: Duration| {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            let runtime = builder.enable_time().start_paused(true).build().unwrap();
            runtime.block_on(async {
                let environment = Environment::simulated(1, 1.0, Duration::ZERO);
                let mut timer = pin!(Timer::new(environment.sleep(first)));
                assert!(timer.as_mut().now_or_never().is_none());
                timer.as_mut().reset(&environment, REPLACE_FROM);
                timer.await;
            });
            runtime.metrics().worker_park_count(0)
        };
        assert_eq!(parks(Duration::from_millis(20)), parks(REPLACE_FROM * 2));
    }
}
