//! Runs the steps of the node's schedule under their shard's guard, and the handlers of timers (rules E7 and E10).

use std::sync::Arc;
use std::time::Duration;

use funk::internal::extension::Worked;
use funk::{OwnedShard, ShardGuard, ShardId};
use funk_history::trace::{Handler, Source, Trace};
use futures_util::FutureExt;

use super::{HANDLER_TIMEOUT, Scheduler};
use crate::engine::schedule::{Class, Ended, Id, Input, MAX_MESSAGES, Step, Task};
use crate::engine::{Access, Due, MIN_BACKOFF, Now};
use crate::format::key_type::KeyType;
use crate::format::record::RecordKey;
use crate::format::trace::{TraceContext, timer_row};
use crate::shell::custody::Standing;
use crate::shell::execution::Request;
use crate::shell::node::MAX_HOLD;
use crate::shell::records::locking::Held;
use crate::shell::registry::Background;
use crate::shell::shards::owned;
use crate::shell::spans::{self, WorkSpan};
use crate::shell::transaction::access::Reader;

/// Stands for no timeout.
const JOB_TIMEOUT: Duration = Duration::from_secs(10 * 365 * 24 * 3_600);
/// How long a timer may delay a hand-over, which waits for all of the node's shards together. It then fires on the next owner.
const DRAIN_GRACE: Duration = Duration::from_millis(250);

/// The terms for a timer that a request waits for.
const AWAITED: Task = Task {
    step: Step::Fire,
    class: Class::Timers,
    messages: MAX_MESSAGES,
};

/// What to do for a record under its shard's guard.
enum Work<'a> {
    Scheduled(&'a RecordKey, Task),
    Awaited(&'a Held),
}

impl Scheduler {
    pub(super) async fn process(self: Arc<Self>, id: Id, task: Task) {
        let ended = async {
            // Before the record is held, so that a request can still fire the timer at once (rule E10).
            let _worker = match task.step {
                Step::Fire => Some(self.await_worker(Background::Timer, task.class).await?),
                _ => None,
            };
            self.guarded(id.0, Work::Scheduled(&id.1, task)).await
        };
        let ended = ended.await;
        if ended.is_none() {
            // Or scans would return to it at once.
            self.node.environment().sleep(MIN_BACKOFF).await;
        }
        self.shards
            .schedule(Input::Ended(id, ended.unwrap_or(Ended::Failed)));
    }

    pub(super) async fn fire_awaited(self: Arc<Self>, held: Held) {
        if self
            .guarded(held.shard.id, Work::Awaited(&held))
            .await
            .is_none()
        {
            held.step(|shard, hold| shard.cannot_fire(hold));
        }
    }

    /// `None`, here and below: the store or the shard was not available.
    async fn guarded(&self, shard: ShardId, work: Work<'_>) -> Option<Ended> {
        let cluster = self.node.cluster().ok()?;
        let timeout = match work {
            Work::Scheduled(key, _) if key.key_type() == Some(KeyType::Job) => JOB_TIMEOUT,
            _ => 2 * HANDLER_TIMEOUT,
        };
        let key_type = match work {
            Work::Scheduled(key, _) => key.key_type(),
            Work::Awaited(_) => None,
        };
        // Rule O7: during an import no job starts, but running ones continue, and so do sweeps.
        let (running, is_halted): (_, fn(&Standing) -> bool) = match key_type {
            Some(KeyType::Job) if self.custody.standing.borrow().pause().is_some() => return None,
            Some(KeyType::Job | KeyType::Garbage) => (&self.custody.working, Standing::halts_all),
            _ => (&self.custody.firing, |standing| standing.pause().is_some()),
        };
        let begin = |guard: ShardGuard| async move {
            let _running = running.read().await;
            let grace = guard
                .draining()
                .then(|()| self.node.environment().sleep(DRAIN_GRACE));
            tokio::select! {
                biased;
                () = self.custody.until(is_halted) => None,
                ended = self.work(&guard, work) => ended,
                () = grace => None,
            }
        };
        let guard = cluster.resumable_guard(shard, MAX_HOLD)?;
        match cluster.work(guard, timeout, begin).await {
            Worked::Done(ended) => ended,
            _ => None,
        }
    }

    async fn work(&self, guard: &ShardGuard, work: Work<'_>) -> Option<Ended> {
        let taken;
        let (held, task) = match work {
            Work::Awaited(held) => (held, AWAITED),
            Work::Scheduled(key, task) if key.key_type() == Some(KeyType::Arrival) => {
                return Box::pin(self.take_in(owned(guard), key, task.messages))
                    .await
                    .map(|()| Ended::Done);
            }
            Work::Scheduled(key, task) => {
                taken = self
                    .records
                    .hold(owned(guard), key, Access::Timers)
                    .await
                    .ok()?;
                (&taken, task)
            }
        };
        let node = &self.node;
        let key_type = held.hold.key.key_type();
        let (due, now) = self.due_timer(owned(guard), held).await?;
        match (due, task.step) {
            // These three take no place of a timer.
            (Some(_), _) if matches!(key_type, Some(KeyType::Job | KeyType::Waiting)) => {
                Box::pin(self.run_job(guard, held, task.class)).await?
            }
            (Some(_), _) if key_type == Some(KeyType::Garbage) => {
                Box::pin(self.records.sweep_rows(owned(guard), held)).await?
            }
            (Some(_), _) if key_type == Some(KeyType::IdempotencyKey) => {
                Box::pin(self.review_receipt(held)).await?
            }
            (_, Step::Fire) if key_type == Some(KeyType::Inbox) => {
                return Box::pin(self.receive(guard, held, task.messages)).await;
            }
            (Some(Due { is_retry, .. }), Step::Inspect) => return Some(Ended::Ready { is_retry }),
            (Some(due), Step::Fire) => return Box::pin(self.fire(guard, held, due)).await,
            (Some(_), Step::Defer) => {
                let random = node.environment().next_seed();
                held.step(|shard, hold| shard.defer(hold, random, now))
                    .ok()?;
            }
            (None, _) => {
                let has_jobs = held.step(|shard, hold| shard.has_overdue_jobs(hold, now));
                if has_jobs.ok()? {
                    Box::pin(self.stop_overdue_jobs(owned(guard), &held.hold.key)).await?;
                }
                let budget = self.records.capacity().replies;
                if let Some(reason) = held
                    .step(|shard, hold| shard.sweep(hold, budget, now))
                    .ok()?
                {
                    tracing::warn!(
                        node = %node.name(),
                        shard = %guard.shard(),
                        record = %held.hold.key,
                        reason,
                        "the timers of an entity cannot be read"
                    );
                }
            }
        }
        held.sync().await.ok().map(|()| Ended::Done)
    }

    /// Deletes the entity first if it has expired, but not under a program that has its lock (rule E15a).
    async fn due_timer(&self, owned: OwnedShard, held: &Held) -> Option<(Option<Due>, Now)> {
        loop {
            let now = self.node.now();
            let due = held.step(|shard, hold| {
                (!shard.is_expiry_delayed(&hold.key, now)).then(|| shard.due_timer(hold, now))
            });
            if let Some(due) = due {
                return Some((due.ok()?, now));
            }
            let lock = Box::pin(self.records.hold(owned, &held.hold.key, Access::Lock));
            drop(lock.await.ok()?);
        }
    }

    async fn fire(&self, guard: &ShardGuard, held: &Held, due: Due) -> Option<Ended> {
        // The request that has set the timer may still fail.
        held.sync().await.ok()?;
        let node = &self.node;
        let key = &held.hold.key;
        let begun = self.node.now().lease;
        let Err(reason) = self.run_handler(owned(guard), key, &due).await else {
            held.step(|shard, hold| shard.fired(hold, &due.name));
            return Some(Ended::Done);
        };
        let duration = self.node.now().lease.since(begun);
        // A move or a failed commit is no failure of the timer, which must still precede requests.
        if guard.draining().now_or_never().is_some() {
            return None;
        }
        self.timer_errors.record(key, &due.name, &reason);
        let lock = self
            .records
            .hold(owned(guard), key, Access::Lock)
            .await
            .ok()?;
        let random = node.environment().next_seed();
        let now = self.node.now();
        let failures = lock.step(|shard, lock| {
            shard.check(&held.hold)?;
            shard.postpone(lock, &due, duration, random, now)
        });
        drop(lock);
        if let Ok(Some(failures)) = failures {
            node.metrics().timer_failed(key, failures, now.lease);
        }
        if let Some(failures) = failures.ok()?.filter(|failures| failures.is_power_of_two()) {
            tracing::warn!(
                node = %node.name(),
                shard = %guard.shard(),
                entity = %key,
                timer = due.name,
                failures,
                reason,
                "a timer failed and will be retried"
            );
        }
        held.step(|shard, hold| shard.fired(hold, &due.name));
        held.sync().await.ok().map(|()| Ended::Done)
    }

    async fn run_handler(
        &self,
        owned: OwnedShard,
        entity: &RecordKey,
        due: &Due,
    ) -> Result<(), String> {
        let (kind, key) = entity.as_entity().ok_or("its record is corrupt")?;
        let registered = self
            .kinds
            .by_name(kind)
            .map_err(|error| error.to_string())?;
        let trace =
            Trace::begin(|| Handler::new(Source::Timer, kind, &due.name).on(&key, due.attempt()));
        let mut context = TraceContext::default();
        if due.may_have_trace
            && let Ok(content) = Box::pin(self.records.snapshot(owned, entity)).await
        {
            let reader = Reader::unlocked(&self.records, owned, entity, &content);
            context = Box::pin(reader.stored_trace(&timer_row(&due.name))).await;
        }
        let work = spans::Work::Timer(&due.name);
        let span = WorkSpan::stored(&self.node, work, (kind, &key), due.attempt(), context);
        let request = Request::background(owned, key, Some(due.clone()), None);
        self.run_once(request, &trace, span, (registered.fire)(kind, due.clone()))
            .await
            .map_err(|error| error.to_string())
    }
}
