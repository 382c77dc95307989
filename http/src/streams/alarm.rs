//! Lets any number of idle streams wait for their guards with one timer.
//!
//! A task that waits on a guard wakes whenever the lease would have run out: on a leader, more than ten times a second. Thousands
//! of such tasks would take a whole core. No safety depends on this module, since a stream checks its guard at each poll.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use funk::internal::lock;
use funk::{Event, Notice};
use futures_util::FutureExt;
use tokio::sync::watch;

use super::Streams;
use crate::owner::shard::Shard;

/// How long a stream waits with a timer of its own. Most end sooner.
const SHORT_STREAM: Duration = Duration::from_millis(250);

/// Goes off, by being dropped, when the lease of a generation expires or this node loses a shard.
#[derive(Default)]
pub(super) struct Alarm {
    generation: u64,
    sender: Weak<watch::Sender<()>>,
}

impl Streams {
    /// The same as [`draining`](funk::ShardGuard::draining).
    pub(super) async fn draining(&self, shard: &Shard) {
        // Boxed, so that the task of an idle stream stays small.
        let early = Box::pin(self.environment.timeout(SHORT_STREAM, shard.draining()));
        if early.await.is_some() {
            return;
        }
        // The alarm is set before the guard is checked, so that no change is missed.
        while let Some(mut alarm) = self.alarm(shard)
            && shard.draining().now_or_never().is_none()
        {
            let _ = alarm.changed().await;
        }
    }

    /// `None` if the node has stopped.
    fn alarm(&self, shard: &Shard) -> Option<watch::Receiver<()>> {
        let mut alarm = lock(&self.alarm);
        let generation = shard.lease_generation();
        if alarm.generation == generation
            && let Some(sender) = alarm.sender.upgrade()
        {
            return Some(sender.subscribe());
        }
        let (mut events, ended) = (self.node.upgrade()?.events(), shard.ended());
        let (sender, receiver) = watch::channel(());
        let sender = Arc::new(sender);
        (alarm.generation, alarm.sender) = (generation, Arc::downgrade(&sender));
        self.environment.spawn(async move {
            let mut ended = pin!(ended);
            loop {
                let notice = tokio::select! {
                    biased;
                    () = &mut ended => return,
                    () = sender.closed() => return,
                    notice = events.next() => notice,
                };
                match notice {
                    Some(Notice::Event(event)) if !matches!(event, Event::ShardsLost(_)) => {}
                    // Events that were dropped may have been such a loss too.
                    _ => return,
                }
            }
        });
        Some(receiver)
    }
}
