//! A timer for essential tasks.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::Sleep;

use super::Environment;
use super::standby::{is_on_standby, on_local_reactor};

pin_project_lite::pin_project! {
    /// A sleep that follows its task to the standby thread and back. One that stayed on an overloaded runtime would fire late.
    #[doc(hidden)]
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

    /// Makes it fire after `span` from now.
    pub fn reset(self: Pin<&mut Self>, environment: &Environment, span: Duration) {
        // The environment knows how the node's clock relates to tokio's.
        let deadline = environment.sleep(span).deadline();
        self.project().sleep.reset(deadline);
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
