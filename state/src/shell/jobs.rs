//! Runs jobs (rule E19). A job is a name and an id in its entity's head, and a record that stays due while it runs.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use funk::{OwnedShard, ShardGuard};
use futures_util::FutureExt;

use super::Shell;
use super::locking::Held;
use super::registry::Background;
use super::timers::owned;
use super::transaction::Request;
use super::work::Count;
use crate::engine::durable::Seen;
use crate::engine::inbox::Duty;
use crate::engine::rows::ONLY;
use crate::engine::{Access, Due, Write};
use crate::format::keys::last_number;
use crate::format::record::RecordKey;
use crate::later;
use crate::types::error::ErrorKind;

/// How long a job waits while too many are due on its node, or its entity cannot be read.
const DEFERRAL: Duration = Duration::from_secs(10);

impl Shell {
    /// Runs one attempt.
    pub(super) async fn run_job(
        self: &Arc<Self>,
        guard: &ShardGuard,
        job: &Held,
        due: Due,
    ) -> Option<()> {
        let (node, owned, id) = (self.node(), owned(guard), last_number(&job.hold.key.0));
        let entity = job.hold.key.as_part()?.0;
        let reschedule = |due_ms| job.step(|shard, hold| shard.reschedule(hold, due_ms)).ok();
        let defer = || reschedule(Some(later(self.now_ms(), DEFERRAL)));
        // A scan can find the record before this node knows that its commit has succeeded.
        job.sync_shard().await.ok()?;
        let name = match self.snapshot(owned, &entity).await {
            Ok(content) => content.head().job_name(id).cloned(),
            Err(error) if error.kind() == ErrorKind::Unreadable => return defer(),
            Err(_) => return None,
        };
        let Some(name) = name else {
            return reschedule(None);
        };
        let Ok(_place) = node.work.due_jobs.try_acquire() else {
            return defer();
        };
        let attempt = async {
            let _permit = node.work.jobs.acquire().await;
            let _paced = self.kinds.pace(Background::Job).await;
            // An import may have begun while it waited (rule O7).
            if self.custody.standing.borrow().pause().is_some() {
                return None;
            }
            node.work.count(Count::JobStarted);
            let _running = node.survey.run(&job.hold.key, self.now().lease);
            Some(self.attempt(owned, &entity, job, &name).await)
        };
        let result = tokio::select! {
            biased;
            () = guard.draining() => return None,
            removed = self.job_removed(owned, &entity, job) => return removed.and_then(|()| reschedule(None)),
            result = attempt => result?,
        };
        let Err(reason) = result else {
            return self
                .complete(owned, &entity, id)
                .await
                .and_then(|()| reschedule(None));
        };
        self.timer_errors.record(&job.hold.key, ONLY, &reason);
        let (random, now) = (node.environment.next_seed(), self.now());
        let failures = job
            .step(|shard, hold| shard.postpone(hold, &due, Duration::ZERO, random, now))
            .ok()??;
        node.work.count(Count::JobFailed);
        if failures.is_power_of_two() {
            tracing::warn!(node = %node.name, %entity, job = name, failures, reason, "a job failed and will be retried");
        }
        Some(())
    }

    async fn attempt(
        self: &Arc<Self>,
        owned: OwnedShard,
        entity: &RecordKey,
        job: &Held,
        name: &str,
    ) -> Result<(), String> {
        let (kind, key) = entity.as_entity().ok_or("its key is corrupt")?;
        let run = self
            .kinds
            .jobs
            .get(self.kinds.registered_as(kind))
            .ok_or("its kind has no `on_job` handler")?;
        let request = Request::background(owned, key, None, Some(Duty::Job(job.hold.clone())));
        let attempt = AssertUnwindSafe(async { run(self.clone(), request, name.to_owned()).await });
        attempt
            .catch_unwind()
            .await
            .map_err(|_| "the job panicked")?
    }

    /// Completes once the entity has durably lost the job, or with `None` after a reset.
    async fn job_removed(&self, owned: OwnedShard, entity: &RecordKey, job: &Held) -> Option<()> {
        let mut seen = Seen::default();
        loop {
            let topics = job.shard.await_news(&mut seen).await;
            job.step(|shard, hold| shard.check(hold)).ok()?;
            if topics.is_none_or(|topics| topics.contains(&entity.topic())) {
                let content = self.snapshot(owned, entity).await.ok()?;
                if content
                    .head()
                    .job_name(last_number(&job.hold.key.0))
                    .is_none()
                {
                    return Some(());
                }
            }
        }
    }

    async fn complete(&self, owned: OwnedShard, entity: &RecordKey, id: u64) -> Option<()> {
        let lock = self.hold(owned, entity, Access::Lock).await.ok()?;
        let mut view = lock.read(self).ok()?.ok()?;
        view.content
            .edit_head(|head| head.jobs.retain(|_, job| *job != id));
        let content = Some((&lock.hold, view.content, view.is_own));
        let committed = self.commit(
            &lock,
            Write {
                content,
                ..Write::default()
            },
        );
        drop(lock);
        committed.await.ok()?.ok()
    }
}
