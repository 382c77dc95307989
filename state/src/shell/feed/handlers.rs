//! Runs the program's handlers of changes on the owner of shard 0 (rule H9).

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use funk::ShardGuard;
use funk::internal::Backoff;
use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use tokio::sync::{OnceCell, watch};

use super::coverage::Plan;
use super::failures::Cause;
use super::positions::StoredReader;
use super::{Feed, HOME};
use crate::mutants::{Mutant, mutated};
use crate::shell::node::MAX_HOLD;
use crate::shell::registry::{ChangeHandler, Registry};
use crate::types::feed::{FeedError, Page};
use crate::types::limits::PAGE_TIMEOUT;

const OWNERSHIP_INTERVAL: Duration = Duration::from_millis(250);
/// How often a program behind the proxy is asked for its handlers. It may have been replaced meanwhile.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);
/// How long a read waits for changes. Afterwards the handler notices if its position was forgotten.
const WAIT: Duration = Duration::from_secs(5);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

enum Failure {
    /// The store or the feed is unavailable, which has its own condition.
    Transient,
    Lasting(Cause),
}

impl From<FeedError> for Failure {
    fn from(error: FeedError) -> Self {
        match error {
            FeedError::Cluster(error) if error.is_retryable() => Self::Transient,
            FeedError::Cluster(error) => Self::Lasting(Cause::Private(error.to_string())),
            error => Self::Lasting(Cause::Public(error.to_string())),
        }
    }
}

/// One set of handlers during one ownership of the shard.
struct HandlerSet<'a> {
    feed: &'a Feed,
    guard: &'a ShardGuard,
    /// Whether dropping a handler's future stops it. A thread of the proxy's program continues.
    can_cancel: bool,
    /// Once it is set, each handler finishes its page and ends.
    is_ending: watch::Sender<bool>,
    /// Set after the check for a rollback (rule H10). The node notices a later one itself (rule O3).
    checked: OnceCell<()>,
}

/// A page, and how it changes the handler's rows.
struct Read {
    page: Page,
    old: Option<StoredReader>,
    new: StoredReader,
}

/// Any other page only advances the position.
fn needs_handler(page: &Page) -> bool {
    !page.changes.is_empty() || page.is_reset || page.gap.is_some()
}

impl Feed {
    /// The node's task.
    pub(crate) async fn run_handlers(self: Arc<Self>, registry: Arc<Registry>) {
        let has_handlers =
            !registry.change_handlers.is_empty() || registry.discover_handlers.is_some();
        while has_handlers && let Ok(cluster) = self.node.cluster() {
            // A proxy does not ask its program while the feed is off.
            let is_needed = registry.discover_handlers.is_none() || self.custody.is_recording();
            if is_needed
                && cluster.shard_map().shards() > 0
                && let Some(guard) = cluster.resumable_guard(HOME, MAX_HOLD)
            {
                guard.run(self.while_owner(&guard, &registry)).await;
                self.failures.clear();
            }
            drop(cluster);
            self.node
                .environment()
                .sleep(if is_needed {
                    OWNERSHIP_INTERVAL
                } else {
                    4 * OWNERSHIP_INTERVAL
                })
                .await;
        }
        std::future::pending().await
    }

    async fn while_owner(&self, guard: &ShardGuard, registry: &Registry) {
        let mut next = Some(registry.change_handlers.clone());
        while let Some(handlers) = next {
            self.failures.clear();
            let set = HandlerSet {
                feed: self,
                guard,
                can_cancel: registry.discover_handlers.is_none(),
                is_ending: watch::Sender::new(false),
                checked: OnceCell::new(),
            };
            let end = async {
                let next = tokio::select! {
                    biased;
                    () = guard.draining() => None,
                    next = self.await_other_handlers(registry, &handlers) => next,
                };
                set.is_ending.send_replace(true);
                next
            };
            (next, _) = join(
                end,
                join_all(handlers.iter().map(|handler| set.serve(handler))),
            )
            .await;
        }
    }

    /// Waits until the proxy's program has other handlers than these. `None` if the feed was switched off.
    async fn await_other_handlers(
        &self,
        registry: &Registry,
        current: &[ChangeHandler],
    ) -> Option<Vec<ChangeHandler>> {
        let Some(discover) = &registry.discover_handlers else {
            return std::future::pending().await;
        };
        let environment = self.node.environment();
        let mut backoff = BACKOFF.first;
        while self.custody.is_recording() {
            backoff = match environment
                .timeout(DISCOVERY_INTERVAL, discover())
                .await
                .flatten()
            {
                Some(found) if found != current => return Some(found),
                Some(_) => DISCOVERY_INTERVAL,
                None => BACKOFF.after(backoff).min(DISCOVERY_INTERVAL),
            };
            environment.sleep(backoff).await;
        }
        None
    }
}

impl HandlerSet<'_> {
    async fn unless_ending<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut is_ending = self.is_ending.subscribe();
        tokio::select! {
            biased;
            _ = is_ending.wait_for(|is_ending| *is_ending) => None,
            output = work => Some(output),
        }
    }

    async fn serve(&self, handler: &ChangeHandler) {
        let Feed { node, failures, .. } = self.feed;
        let mut backoff = BACKOFF.first;
        let mut wait = Duration::ZERO;
        while let Some(read) = self.unless_ending(self.read(handler, wait)).await {
            wait = Duration::ZERO;
            let handled = async {
                let read = read?;
                let is_current = read.page.is_current;
                self.handle(handler, read).await.map(|()| is_current)
            };
            match handled.await {
                Ok(is_current) => {
                    failures.remove(&handler.name);
                    backoff = BACKOFF.first;
                    wait = if is_current { WAIT } else { wait };
                    continue;
                }
                Err(Failure::Transient) => backoff = backoff.min(BACKOFF.max / 10),
                Err(Failure::Lasting(cause)) => {
                    tracing::warn!(node = %node.name(), handler = handler.name, error = cause.text(), "a handler of changes failed, and will be retried");
                    failures.record(&handler.name, cause);
                }
            }
            self.unless_ending(node.environment().sleep(backoff)).await;
            backoff = BACKOFF.after(backoff);
        }
    }

    /// Reads the page that follows the stored position.
    async fn read(&self, handler: &ChangeHandler, wait: Duration) -> Result<Read, FeedError> {
        let feed = self.feed;
        let epoch = self.guard.epoch();
        feed.timeline().await?;
        let check = || feed.check_remembered_end();
        self.checked.get_or_try_init(check).await?;
        loop {
            // A suspended copy of a cluster must not rewrite the real outside store.
            feed.custody.until(|standing| !standing.halts_all()).await;
            let old = feed.stored_reader(&handler.name).await?;
            let plan = Plan::new(old.as_ref(), &handler.filter, &handler.start);
            let page = match feed
                .page(plan.start.clone(), &plan.filter, wait, epoch)
                .await
            {
                Err(FeedError::Gap(gap)) => {
                    tracing::warn!(node = %feed.node.name(), handler = handler.name, "a handler of changes begins again: {gap}");
                    Page {
                        gap: Some(gap),
                        ..feed
                            .page(handler.start.clone(), &handler.filter, wait, epoch)
                            .await?
                    }
                }
                found => found?,
            };
            if needs_handler(&page) {
                feed.remember_end().await?;
            }
            // The first read may have missed what the former owner has stored. This one follows a barrier.
            if feed.stored_reader(&handler.name).await? == old && !feed.custody.is_suspended() {
                let new = plan.after(&page, feed.node.now_ms());
                return Ok(Read { page, old, new });
            }
        }
    }

    async fn call(&self, handler: &ChangeHandler, page: Page) -> Result<(), Cause> {
        let Feed { node, failures, .. } = self.feed;
        let mut handled =
            pin!(AssertUnwindSafe(async { (handler.handle)(page).await }).catch_unwind());
        let late = format!("it did not finish a page within {PAGE_TIMEOUT:?}");
        let result = match node.environment().timeout(PAGE_TIMEOUT, &mut handled).await {
            Some(result) => result,
            None if self.can_cancel => return Err(Cause::Public(late)),
            // The late attempt could overwrite what a second one writes.
            None => {
                let advice = format!("{late}; if it hangs, restart the program");
                failures.record(&handler.name, Cause::Public(advice));
                handled.await
            }
        };
        let result = result.map_err(|_| Cause::Public("it panicked".to_owned()))?;
        result.map_err(Cause::Private)
    }

    async fn handle(
        &self,
        handler: &ChangeHandler,
        Read { page, old, new }: Read,
    ) -> Result<(), Failure> {
        if needs_handler(&page) {
            let result = self.call(handler, page).await;
            if !mutated(Mutant::FailedPageSkipped) {
                result.map_err(Failure::Lasting)?;
            }
        }
        // After a conflict, the next read continues from the position that has won.
        self.feed
            .replace_reader(&handler.name, old.as_ref(), &new)
            .await
            .map_err(FeedError::from)?;
        Ok(())
    }
}
