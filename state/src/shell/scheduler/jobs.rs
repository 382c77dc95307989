//! Runs jobs (rules E19, W3 and W4). A job is a name and an id in its entity's head, and a record that stays due while it runs.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use funk::{OwnedShard, ShardGuard};
use funk_history::trace::{Handler, Source, Stage, Trace};
use futures_util::FutureExt;
use futures_util::future::{join, try_join, try_join3};
use tokio::sync::watch;

use super::Scheduler;
use super::running::RECOVERED_AFTER;
use crate::engine::durable::Seen;
use crate::engine::inbox::Duty;
use crate::engine::jobs::attempt::AttemptState;
use crate::engine::jobs::position::{Effects, Tracker};
use crate::engine::jobs::record::{Failed, JobRecord};
use crate::engine::jobs::waits::PendingWait;
use crate::engine::schedule::Class;
use crate::format::key_type::KeyType;
use crate::format::keys::last_number;
use crate::format::position::{POSITION, Position, records_of};
use crate::format::record::{Content, RecordKey};
use crate::format::steps::{IMPORT_MAP, Progress, RESUMED, RETRY, SEED};
use crate::format::tickets::{Failures, TicketState};
use crate::format::trace::{TraceContext, job_row};
use crate::later;
use crate::mutants::{Mutant, mutated};
use crate::shell::execution::Request;
use crate::shell::node::counters::Count;
use crate::shell::records::locking::Held;
use crate::shell::registry::Background;
use crate::shell::shards::owned;
use crate::shell::spans::{Work, WorkSpan};
use crate::shell::transaction::access::Reader;
use crate::shell::transaction::attempt::Attempt;
use crate::shell::transaction::steps::Steps;
use crate::shell::transaction::steps::permits::{cause_of_job, seed_of};
use crate::shell::transaction::steps::position::position_row;
use crate::shell::transaction::stored::Stored;
use crate::shell::transaction::{Commit, Transaction};
use crate::types::error::{Error, ErrorKind};
use crate::types::ids::JobId;
use crate::types::retry::{RetryPolicy, shortened};

/// How long a job waits while too many are due on its node, or its entity cannot be read or changed.
const DEFERRAL: Duration = Duration::from_secs(10);
/// How long a job may take to ask for the tickets that it has from earlier attempts, if it runs other steps.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);
const LOST: &str = "its node crashed or was cut off during the attempt";
const HALF_IMPORTED: &str = "an import of this entity has not finished; import the file again";

/// The owner's work on the record of a job. `None`, from all its methods: the store or the shard was not available.
struct Run<'a> {
    scheduler: &'a Scheduler,
    owned: OwnedShard,
    entity: RecordKey,
    record: &'a Held,
    id: JobId,
    class: Class,
}

/// What the owner commits to a job's entity by itself.
enum Change {
    Wake,
    /// The record says why.
    Fail(Progress),
    Suspend(Option<Failures>),
    End,
    AwaitRetry,
    ForgetUnhandled,
    RemoveReleased,
    RemoveUnclaimed,
    RemoveTickets,
}

impl Change {
    async fn apply_to(self, mut steps: Steps<'_>, attempt: &Attempt) -> Result<(), Error> {
        let job = &attempt.name;
        steps.writer.changes.attempt = Some(attempt.id);
        match self {
            Self::Wake => steps.writer.renew_job(job, None),
            Self::Fail(progress) => {
                let reason = progress.error.unwrap_or_default();
                if !steps.fail_job(job, &reason).await? {
                    steps.writer.renew_job(job, None);
                } else if progress.is_exhausted {
                    steps.note_exhausted(job, progress.step.as_deref())?;
                }
            }
            Self::Suspend(failures) => {
                steps.store_notes(attempt, None).await?;
                steps.begin_waiting(attempt, failures).await?;
            }
            Self::End => steps.finish_job(attempt).await?,
            Self::AwaitRetry => {
                steps.store_notes(attempt, None).await?;
                steps.writer.remove_tickets(job);
            }
            Self::RemoveReleased => steps.remove_released(attempt),
            Self::RemoveUnclaimed => steps.remove_unclaimed(attempt),
            Self::RemoveTickets => steps.writer.remove_tickets(job),
            Self::ForgetUnhandled => steps.forget_unhandled(attempt).await?,
        }
        Ok(())
    }
}

impl Scheduler {
    /// Takes the next step for a job whose record is due. That is usually an attempt.
    pub(super) async fn run_job(&self, guard: &ShardGuard, job: &Held, class: Class) -> Option<()> {
        let run = Run {
            scheduler: self,
            owned: owned(guard),
            entity: job.hold.key.as_part()?.0,
            record: job,
            id: JobId(last_number(&job.hold.key.0)),
            class,
        };
        // A scan can find the record before this node knows that its commit has succeeded.
        job.sync_shard().await.ok()?;
        match run.prepare().await {
            Ok(Some((attempt, false))) => run.advance(guard, attempt).await,
            Ok(Some((attempt, true))) => {
                attempt.fails(Failed::Excusably);
                run.failed(&attempt, HALF_IMPORTED).await
            }
            Ok(None) => run.delete(),
            Err(error) if error.kind() == ErrorKind::Unreadable => run.defer(),
            Err(_) => None,
        }
    }

    /// Rule W27: stops the jobs that delay the expiry of an entity. After a rejected commit, a later sweep tries again.
    pub(super) async fn stop_overdue_jobs(
        &self,
        owned: OwnedShard,
        entity: &RecordKey,
    ) -> Option<()> {
        let records = &self.records;
        let stopped = async {
            let mut transaction = Transaction::open(records, owned, entity, None).await?;
            let mut steps = transaction.draft_mut().steps(records);
            steps.stop_overdue_jobs().await?;
            transaction.commit(records, Commit::default()).await
        };
        match stopped.await {
            Err(error) if is_rejection(&error) => {
                tracing::warn!(node = %self.node.name(), %entity, %error, "the jobs of an entity that expires cannot be stopped");
                Some(())
            }
            stopped => stopped.ok(),
        }
    }
}

/// Whether repeating the commit at once would not help.
fn is_rejection(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::Full | ErrorKind::TooLarge | ErrorKind::Unreadable
    )
}

impl Run<'_> {
    fn read(&self) -> Option<JobRecord> {
        self.record.step(|shard, hold| shard.job(hold)).ok()
    }

    fn write(&self, job: Option<&JobRecord>) -> Option<()> {
        self.record
            .step(|shard, hold| shard.set_job(hold, job))
            .ok()
    }

    async fn snapshot(&self) -> Option<Content> {
        let records = &self.scheduler.records;
        records.snapshot(self.owned, &self.entity).await.ok()
    }

    /// Whether the record is that of a wait. The job then gets a new id before it runs.
    fn is_waiting(&self) -> bool {
        self.record.hold.key.key_type() == Some(KeyType::Waiting)
    }

    fn delete(&self) -> Option<()> {
        self.write(None)
    }

    fn defer(&self) -> Option<()> {
        let mut job = self.read()?;
        job.timer.due_ms = later(self.scheduler.node.now_ms(), DEFERRAL);
        self.write(Some(&job))
    }

    /// Changes the progress, and waits until that is durable.
    async fn note(&self, change: impl FnOnce(&mut Progress)) -> Option<()> {
        let old = self.read()?;
        let mut job = old.clone();
        change(&mut job.progress);
        if job != old {
            self.write(Some(&job))?;
            self.record.sync().await.ok()?;
        }
        Some(())
    }

    /// The next attempt, unless the entity has lost the job, and whether an import has yet to write its rows (rule W28).
    async fn prepare(&self) -> Result<Option<(Attempt, bool)>, Error> {
        let content = self
            .scheduler
            .records
            .snapshot(self.owned, &self.entity)
            .await?;
        let Some(name) = content.head().job_name(self.id) else {
            return Ok(None);
        };
        let reader = Reader::unlocked(&self.scheduler.records, self.owned, &self.entity, &content);
        let rows = content.head().steps(name).map_or(0, |map| map.len());
        let has_rows = match rows {
            0 => false,
            1 => reader.job_row(name, RETRY).await?.is_none(),
            _ => true,
        };
        let (failure, version) = match has_rows {
            true => try_join(reader.failure(name), reader.version(name, rows)).await?,
            false => (None, None),
        };
        let (mut seed, mut position, mut resumed) = (None, None, None);
        if has_rows {
            let count = async {
                match failure {
                    Some(_) => Ok(Some(reader.job_json(name, RESUMED).await?.unwrap_or(0))),
                    None => Ok(None),
                }
            };
            let own = reader.job_json::<Position>(name, position_row(failure.is_some()));
            (seed, position, resumed) = try_join3(reader.job_row(name, SEED), own, count).await?;
        }
        let (seed, gateway) = (seed.map(|row| row.data), &self.scheduler.records.gateway);
        let is_upgraded = gateway.is_upgraded();
        let run = reader.run(name).await?;
        let mut cause = cause_of_job(
            &self.entity,
            name,
            seed_of(self.id, run.as_ref()),
            seed.clone(),
            resumed,
            is_upgraded,
        );
        let has_saved_progress = |it: &Position| it.point.is_none() && !it.fingerprints.is_empty();
        if position.as_ref().is_some_and(has_saved_progress) {
            cause = cause.without_ordinals();
        }
        let mut stored = Stored::new(has_rows, self.scheduler.further_pages.clone());
        (stored.seed, stored.has_position) = (seed, position.is_some());
        stored.records = records_of(resumed);
        if failure.is_some() {
            let of_job = reader.job_json::<Position>(name, POSITION).await?;
            stored.other_records = of_job.map_or(0, |it| it.records);
        }
        let is_half_imported =
            content.head().maps.contains_key(IMPORT_MAP) && !mutated(Mutant::HalfImportedJobRuns);
        let job = self
            .read()
            .ok_or_else(|| self.scheduler.custody.unavailable())?;
        let tracker = match position {
            _ if is_half_imported || self.is_waiting() => Tracker::default(),
            // A node of the last release would continue the job, and leave its position behind.
            None if !is_upgraded => Tracker::default(),
            position => {
                let position = position.unwrap_or_default();
                let records = reader.read_records(name, &stored.records, position.records);
                Tracker::new(position, records.await?, job.timer.failures)
            }
        };
        for (name, is_wait) in tracker.landmarks() {
            stored.withhold(name, is_wait);
        }
        let attempt = Attempt {
            name: name.clone(),
            number: job.attempt(),
            failure,
            version,
            trace: match &run {
                Some(run) => TraceContext::decode(&run.trace),
                None => reader.stored_trace(&job_row(name)).await,
            },
            run,
            returned: Default::default(),
            node: self.scheduler.node.clone(),
            id: self.id,
            had_tickets: content.head().tickets_of(name).next().is_some(),
            cause: cause.into(),
            state: watch::Sender::new(AttemptState::new(tracker, has_rows)),
            stored: stored.into(),
            progressed: Default::default(),
        };
        Ok(Some((attempt, is_half_imported)))
    }

    async fn advance(&self, guard: &ShardGuard, attempt: Attempt) -> Option<()> {
        let progress = self.read()?.progress;
        if self.is_waiting() {
            return self.replace(&attempt, Change::Wake).await;
        }
        if progress.is_final {
            return self.replace(&attempt, Change::Fail(progress)).await;
        }
        // Under its own epoch, only a reset, a suspension or an expired lease can have cut an attempt off.
        let epoch = self.owned.epoch.0;
        if progress.running.is_some_and(|begun| begun != epoch)
            && !mutated(Mutant::CrashIsNoAttempt)
        {
            attempt.fails(Failed::WithNode);
            return self.failed(&attempt, LOST).await;
        }
        let place = self.scheduler.due_jobs.try_acquire();
        // A job with a ticket may hold a place of its limit, for which others wait.
        if place.is_err() && !attempt.had_tickets {
            return self.defer();
        }
        let attempt = Arc::new(attempt);
        let ended = tokio::select! {
            biased;
            () = guard.draining() => None,
            removed = self.watch_entity(&attempt) => return removed.and_then(|()| self.delete()),
            result = self.attempt(&attempt) => Some(result?),
        };
        let is_success = matches!(ended, Some(Ok(())));
        if (is_success && !attempt.is_suspended()) || attempt.given_up().is_some() {
            // An error halts the attempt.
            _ = attempt.reach_end(Effects::NONE);
        }
        let ended = match attempt.read(|state| state.halted().map(str::to_owned)) {
            Some(reason) if ended.is_some() => Some(Err(reason)),
            _ => ended,
        };
        match ended {
            None if mutated(Mutant::MoveIsAnAttempt) => None,
            // A move is no failure, so the next owner must not take it for a crash.
            None => self.note(|job| job.running = None).await.and(None),
            Some(Ok(())) => self.succeeded(&attempt).await,
            Some(Err(reason)) => self.failed(&attempt, &reason).await,
        }
    }

    /// The entity's lock may take long. If the shard is lost meanwhile, that must not count against a job that has succeeded.
    async fn succeeded(&self, attempt: &Attempt) -> Option<()> {
        let mut record = self.read()?;
        let is_suspended = attempt.is_suspended();
        let retry = attempt.read(|state| state.first_retry());
        let has_wait = attempt.read(|state| {
            state.waits().len() > 0 || state.places.has_waiting() || state.awaits_children()
        });
        // A step that fails keeps the job's record, where operators and the survey see it.
        if let Some((step, begun)) = retry
            && is_suspended
            && !has_wait
            && begun.error.is_some()
        {
            if !self.apply(attempt, Change::AwaitRetry).await? {
                return self.delete();
            }
            record.await_retry(step, begun);
            return self.write(Some(&record));
        }
        if record.progress.running.take().is_some() {
            self.write(Some(&record))?;
        }
        self.replace(
            attempt,
            if is_suspended {
                Change::Suspend(record.failures())
            } else {
                Change::End
            },
        )
        .await
    }

    fn note_progress(&self) -> Option<()> {
        let mut job = self.read()?;
        if job.timer.failures == 0 || mutated(Mutant::FailuresAddUp) {
            return Some(());
        }
        job.forget_failures();
        self.write(Some(&job))
    }

    async fn attempt(&self, attempt: &Arc<Attempt>) -> Option<Result<(), String>> {
        let scheduler = self.scheduler;
        let node = &self.scheduler.node;
        // Rule W17. The drain ends this wait.
        while let Some(until) = node.departure(self.owned) {
            node.environment().sleep_until(until).await;
        }
        let _permit = scheduler.await_job_permit(self.class).await?;
        let _worker = scheduler.await_worker(Background::Job, self.class).await?;
        // An import may have begun while it waited (rule O7).
        if scheduler.custody.standing.borrow().pause().is_some() {
            return None;
        }
        self.note(|job| job.running = Some(self.owned.epoch.0))
            .await?;
        node.counters().count(Count::JobStarted);
        let key = &self.record.hold.key;
        let now = scheduler.node.now().lease;
        let _running = scheduler
            .running
            .run(self.owned.shard, key, now, attempt.clone());
        let has_crashed = self.read()?.progress.crashes > 0;
        let recovery = async {
            if has_crashed {
                node.environment().sleep(RECOVERED_AFTER).await;
                self.note(|job| job.crashes = 0).await;
            }
            std::future::pending().await
        };
        let progress = async {
            attempt.progressed.notified().await;
            self.note_progress();
            std::future::pending().await
        };
        let result = tokio::select! {
            biased;
            result = self.call_handler(attempt) => result,
            () = self.free_places(attempt) => unreachable!("it never ends"),
            never = recovery => never,
            never = progress => never,
        };
        if attempt.progressed.notified().now_or_never().is_some() {
            self.note_progress()?;
        }
        Some(result)
    }

    /// Rule W19: removes the tickets that the attempt does not need, because it may run for long before its next commit. It never ends.
    async fn free_places(&self, attempt: &Attempt) {
        let released = async {
            while !mutated(Mutant::EndedStepKeepsPlace) {
                attempt.until_place_is_released().await;
                if self.apply(attempt, Change::RemoveReleased).await != Some(true) {
                    break;
                }
            }
            std::future::pending::<()>().await;
        };
        let unclaimed = async {
            if attempt.had_tickets && !mutated(Mutant::UnclaimedTicketStays) {
                self.scheduler.node.environment().sleep(CLAIM_TIMEOUT).await;
                // A job that is only slow to replay must not lose its turn each time.
                attempt.until_a_try_runs().await;
                self.apply(attempt, Change::RemoveUnclaimed).await;
            }
        };
        join(released, unclaimed).await;
    }

    async fn call_handler(&self, attempt: &Arc<Attempt>) -> Result<(), String> {
        let kinds = &self.scheduler.kinds;
        let (kind, key) = self.entity.as_entity().ok_or("its key is corrupt")?;
        let Some(run) = kinds.jobs.get(kinds.registered_as(kind)) else {
            attempt.fails(Failed::Excusably);
            return Err("its kind has no `on_job` handler".to_owned());
        };
        let trace = Trace::begin(|| {
            let source = attempt
                .failure
                .as_ref()
                .map_or(Source::Job, |_| Source::FailedJob);
            Handler::new(source, kind, &attempt.name).on(&key, attempt.number)
        });
        let work = match attempt.failure {
            None => Work::Job(&attempt.name),
            Some(_) => Work::Compensation(&attempt.name),
        };
        let (node, context) = (&self.scheduler.node, attempt.trace.clone());
        let (span, running) = WorkSpan::stored(node, work, (kind, &key), attempt.number, context);
        let duty = Duty::Job(self.record.hold.clone());
        let request = Request::background(self.owned, key, None, Some(duty));
        let handler = async { run(self.scheduler.shell.clone(), request, attempt.clone()).await };
        let result = AssertUnwindSafe(span.around(running.scope(handler)))
            .catch_unwind()
            .await
            .unwrap_or_else(|_| Err("the job panicked".to_owned()));
        match result.is_ok() && attempt.is_suspended() {
            true => span.end_waiting(),
            false => span.end(result.as_ref()),
        }
        match &result {
            Err(reason) => trace.note(|| Stage::Failed(reason.clone())),
            Ok(()) if attempt.is_suspended() => trace.note(|| {
                let wait = attempt.read(|state| state.waits().next().cloned());
                Stage::Ended(format!(
                    "waits for {}",
                    wait.as_ref().map_or("a retry", |wait| &wait.name)
                ))
            }),
            Ok(()) => {
                trace.reach(|| Stage::Returned).await;
                trace.note(|| Stage::Ended("ends".to_owned()));
            }
        }
        result
    }

    /// Rule W3: records a failure, unless the attempt had ended already.
    async fn failed(&self, attempt: &Attempt, reason: &str) -> Option<()> {
        let scheduler = self.scheduler;
        let node = &self.scheduler.node;
        self.record.sync_shard().await.ok()?;
        let has_unhandled = attempt.read(|state| !state.errors.unhandled().is_empty());
        let has_uncounted = attempt.read(|state| !state.errors.uncounted().is_empty());
        if has_unhandled || has_uncounted || attempt.has_unstored_cause() {
            self.apply(attempt, Change::ForgetUnhandled).await?;
        }
        let content = self.snapshot().await?;
        if content.head().job_name(self.id).is_none() {
            return self.delete();
        }
        // Rule W19: the next attempt may be a day away.
        let has_tickets = content.head().tickets_of(&attempt.name).next().is_some();
        if has_tickets && !mutated(Mutant::FailedAttemptKeepsPlace) {
            self.apply(attempt, Change::RemoveTickets).await?;
        }
        let (mut how, step) =
            attempt.read(|state| (state.failure(), state.last_step().map(str::to_owned)));
        let mut policy = RetryPolicy::default();
        // The handler of a failure must succeed in the end (rule W4).
        if attempt.failure.is_none() {
            let reader = Reader::unlocked(&scheduler.records, self.owned, &self.entity, &content);
            policy = reader.retry_policy(&attempt.name).await.ok()?;
        } else if how.is_final() {
            how = Failed::Retryably;
        }
        let replayed = attempt
            .read(|state| state.errors.replayed().map(str::to_owned))
            .filter(|_| !has_unhandled && how == Failed::Retryably);
        let reason = &*shortened(&match (attempt.given_up(), replayed) {
            (Some(reason), _) => reason,
            (None, Some(step)) => format!(
                "{reason} (the step {step:?} does not run again, because the job has handled its error)"
            ),
            (None, None) => reason.to_owned(),
        });
        let mut job = self.read()?;
        job.fail(
            how,
            policy,
            node.environment().next_seed(),
            scheduler.node.now_ms(),
        );
        (job.progress.step, job.progress.error) = (step, Some(reason.to_owned()));
        self.write(Some(&job))?;
        node.counters().count(Count::JobFailed);
        if matches!(how, Failed::WithNode | Failed::WithProgram) {
            node.counters().count(Count::JobCrashed);
        }
        let (entity, name, failures) = (&self.entity, &attempt.name, job.timer.failures);
        if job.progress.is_final {
            node.counters().count(Count::JobGivenUp);
            tracing::warn!(node = %node.name(), %entity, job = name, failures, reason, "a job has failed for good");
        } else if failures.is_power_of_two() && (how != Failed::WithNode || failures > 1) {
            tracing::warn!(node = %node.name(), %entity, job = name, failures, reason, "a job failed and will be retried");
        }
        Some(())
    }

    /// Completes once the entity has durably lost the job's id, or with `None` after a reset. Meanwhile it tells the attempt of signals and admissions.
    async fn watch_entity(&self, attempt: &Attempt) -> Option<()> {
        let mut seen = Seen::default();
        loop {
            let topics = self.record.shard.await_news(&mut seen).await;
            self.record.step(|shard, hold| shard.check(hold)).ok()?;
            if topics.is_none_or(|topics| topics.contains(&self.entity.topic())) {
                let content = self.snapshot().await?;
                if content.head().job_name(self.id).is_none() {
                    return Some(());
                }
                for (step, ticket) in content.head().tickets_of(&attempt.name) {
                    if ticket.state == TicketState::Admitted {
                        attempt.update(|state| state.admit_step(step));
                    }
                }
                self.look_for_signals(attempt, &content).await;
            }
        }
    }

    /// Rule W8: a wait that is pending beside running steps asks again once its signal has come.
    ///
    /// The wait became pending under the entity's lock. So a signal that it has missed causes news after that.
    async fn look_for_signals(&self, attempt: &Attempt, content: &Content) {
        let reader = Reader::unlocked(&self.scheduler.records, self.owned, &self.entity, content);
        let awaited = |wait: &PendingWait| (wait.given.clone(), wait.sources());
        for (given, sources) in attempt.read(|state| Vec::from_iter(state.waits().map(awaited))) {
            // After an error the wait's own transaction finds out.
            if !matches!(reader.first_unread(&attempt.name, &sources).await, Ok(None)) {
                attempt.update(|state| state.wake_waits(|wait| wait.given == given));
            }
        }
    }

    /// Commits a change that takes this id from the job, unless it has lost it meanwhile.
    async fn replace(&self, attempt: &Attempt, change: Change) -> Option<()> {
        self.apply(attempt, change).await?;
        self.delete()
    }

    /// Commits a change if the job still has this id, and returns whether it had. A rejected change defers the job.
    async fn apply(&self, attempt: &Attempt, change: Change) -> Option<bool> {
        let records = &self.scheduler.records;
        let committed = Box::pin(async {
            let mut transaction =
                Transaction::open(records, self.owned, &self.entity, None).await?;
            let is_current = transaction
                .draft()
                .content
                .head()
                .job_name(self.id)
                .is_some();
            if is_current {
                change
                    .apply_to(transaction.draft_mut().steps(records), attempt)
                    .await?;
            }
            transaction
                .commit(records, Commit::default())
                .await
                .map(|()| is_current)
        });
        match committed.await {
            Err(error) if is_rejection(&error) => self.defer().and(None),
            committed => committed.ok(),
        }
    }
}
