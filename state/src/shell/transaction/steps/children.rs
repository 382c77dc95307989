//! The parent's side of children: it starts them, takes their ends, and aborts them (rule W35).

use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::origin::{Caller, ChildCall};
use super::runs::decode;
use super::{Steps, text};
use crate::engine::jobs::record::Failed;
use crate::format::record::State;
use crate::format::runs::{
    CHILDREN, Child, Family, LOST_ROUND, Message, Parent, Run, RunOutcome, Sweep, child_rows,
    child_rows_in, family_row, run_name,
};
use crate::format::steps::{SHARED_MAP, Wait};
use crate::later;
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::access::Reader;
use crate::shell::transaction::attempt::Attempt;
use crate::shell::transaction::changes::Changes;
use crate::types::error::Error;
use crate::types::ids::JobId;
use crate::types::items::Items;
use crate::wire::encode;
use crate::wire::runs::Relatives;

/// The messages for so many children fit one commit.
const CHILDREN_PER_PAGE: usize = 128;
/// A parent first checks that its children exist after this time. The interval then doubles.
const FIRST_CHECK: Duration = Duration::from_secs(60);
const MAX_CHECK_INTERVAL_MS: u64 = 3_600_000;
/// An attempt asks for each open child again. So a success wakes its parent this much later for each of them.
const WAKE_DELAY_PER_CHILD: Duration = Duration::from_millis(5);
const MAX_WAKE_DELAY: Duration = Duration::from_secs(5);
/// Operators see so many of the children that a job waits for.
const LISTED_CHILDREN: usize = 8;
const DELETED: &str = "its entity was deleted";

/// The attempt with this id should ask for this step again.
pub(crate) type DueChild = (JobId, String);

impl Reader<'_> {
    async fn children(&self, items: &Items) -> Result<Vec<(Bytes, Child)>, Error> {
        let rows = self.items(SHARED_MAP, items, CHILDREN_PER_PAGE).await?;
        let decoded = |(item, row): (Bytes, Bytes)| Ok((item, decode(&State::of_row(&row)?)?));
        rows.into_iter().map(decoded).collect()
    }

    /// The children below a prefix for which the function holds.
    async fn children_where(
        &self,
        prefix: &str,
        holds: impl Fn(&Child) -> bool,
    ) -> Result<Vec<Child>, Error> {
        let (mut items, mut found) = (Items::prefix(prefix), Vec::new());
        loop {
            let page = self.children(&items).await?;
            let last = page.get(CHILDREN_PER_PAGE - 1).map(|it| it.0.clone());
            found.extend(page.into_iter().map(|it| it.1).filter(&holds));
            match last {
                Some(last) => items = items.after(last),
                None => return Ok(found),
            }
        }
    }

    /// The children of all the entity's jobs that have yet to report their end.
    async fn open_children(&self) -> Result<Vec<Child>, Error> {
        self.children_where(CHILDREN, |child| child.outcome.is_none())
            .await
    }

    pub(crate) async fn relatives(&self, job: &str) -> Result<Relatives, Error> {
        let parent = self.run(job).await?.and_then(|run| run.parent);
        let mut relatives = Relatives {
            parent: parent.map(|parent| (parent.entity, parent.job)),
            ..Relatives::default()
        };
        if let Some(family) = self.shared::<Family>(&family_row(job)).await? {
            let open = Items::prefix(child_rows_in(family.id, false));
            let first = self
                .children(&open)
                .await?
                .into_iter()
                .take(LISTED_CHILDREN);
            relatives.children = first.map(|(_, it)| (it.entity, it.job)).collect();
            relatives.open = family.open;
        }
        Ok(relatives)
    }
}

impl Steps<'_> {
    async fn family(&self, job: &str) -> Result<Option<Family>, Error> {
        self.view().shared(&family_row(job)).await
    }

    fn put_family(&mut self, job: &str, family: Family) -> Result<(), Error> {
        self.put_shared(family_row(job), Some(text(encode(&family))))
    }

    /// A child inside a step would wait while that step holds a task, and no replay would reach it once the step has a result.
    pub(super) fn check_child(
        &self,
        attempt: &Attempt,
        step: &str,
        call: &ChildCall,
        caller: Caller,
    ) -> Result<(), Error> {
        if caller != Caller::Job {
            attempt.fails(Failed::Excusably);
            return Err(Error::invalid(format!(
                "the child {step:?} is run inside a step; run it from the job's own code"
            )));
        }
        self.writer.records.gateway.check_runs()?;
        // A retry would get the same argument.
        let checked = match call.only_watches {
            true => call.invocation.entity().map(drop),
            false => call.invocation.check(),
        };
        checked.inspect_err(|error| attempt.exhaust(Some(step), error.to_string()))
    }

    /// Starts the child of a step, unless it has been started. Returns whether it has ended, so that the attempt has its outcome.
    pub(super) async fn await_child(
        &mut self,
        attempt: &Attempt,
        (step, step_id): (&str, &str),
        call: &ChildCall,
    ) -> Result<bool, Error> {
        let job = &attempt.name;
        let mut family = match self.family(job).await? {
            Some(family) => family,
            None => self.found_family(job)?,
        };
        let [open, ended] = [false, true].map(|it| child_rows_in(family.id, it) + step_id);
        if self.view().one_row(SHARED_MAP, &open).await?.is_some()
            && !mutated(Mutant::ChildStartsAgain)
        {
            return Ok(false);
        }
        let errors = attempt.read(|state| state.errors.count(step));
        let earlier = self.view().shared::<Child>(&ended).await?;
        let is_first_start = earlier.is_none() && errors == 0 && attempt.failure.is_none();
        if let Some(child) = earlier {
            // A child starts anew if the parent has aborted it, or calls its step again after its failure.
            let is_current = child.round == family.round && child.errors >= errors;
            if let Some(outcome) = child.outcome.filter(|it| it.is_ok() || is_current) {
                // The handler of a failure is retried until it succeeds, and so is its child.
                if outcome.is_err() && attempt.failure.is_some() {
                    self.put_shared(&ended, None)?;
                }
                attempt.update(|state| state.children.note_ended(step, ended, outcome));
                return Ok(true);
            }
            self.put_shared(ended, None)?;
        }
        let invocation = &call.invocation;
        let child = Child {
            step: step.to_owned(),
            entity: invocation.entity()?,
            job: match call.only_watches {
                true => invocation.function.clone(),
                false => run_name(&invocation.function, step_id),
            },
            token: self.writer.records.node.new_id(),
            round: family.round,
            errors,
            is_detached: call.is_detached,
            outcome: None,
        };
        let (token, parent) = (child.token, self.address(job, family.id, step_id));
        let start = match call.only_watches {
            true => Message::Watch {
                job: child.job.clone(),
                token,
                parent,
            },
            false => Message::Start {
                job: child.job.clone(),
                run: Box::new(Run {
                    token,
                    seed: match is_first_start {
                        true => xxh3_64(step_id.as_bytes()),
                        false => token,
                    },
                    argument: invocation.argument.clone(),
                    policy: invocation.policy,
                    trace: self.writer.encode_trace(&invocation.trace),
                    depth: (attempt.run.as_ref()).map_or(1, |own| own.depth.saturating_add(1)),
                    parent: Some(parent),
                    ..Run::default()
                }),
                timeout_ms: call.timeout.map(|timeout| later(0, timeout)),
            },
        };
        family.open += 1;
        self.put_family(job, family)?;
        self.put_shared(open, Some(text(encode(&child))))?;
        self.send(child.entity, &start, Duration::ZERO)?;
        Ok(false)
    }

    fn address(&self, job: &str, family: u64, step_id: &str) -> Parent {
        Parent {
            entity: self.writer.key.clone(),
            job: job.to_owned(),
            family,
            step_id: step_id.to_owned(),
        }
    }

    fn found_family(&mut self, job: &str) -> Result<Family, Error> {
        let id = self.writer.records.node.new_id();
        let check = Sweep {
            job: job.to_owned(),
            family: id,
            after: child_rows(id).into(),
            interval_ms: Some(later(0, 2 * FIRST_CHECK)),
        };
        self.send_to_self(&Message::Sweep(check), FIRST_CHECK)?;
        let (round, open) = (0, 0);
        Ok(Family { id, round, open })
    }

    /// The result of a step takes the place of its child's.
    pub(super) fn forget_child(&mut self, attempt: &Attempt, step: &str) {
        if let Some(row) = attempt.update(|state| state.children.forget(step)) {
            self.writer.remove_shared(&row);
        }
    }

    /// Whether a child for which the attempt is being suspended has ended. The lock was released since its step has asked.
    pub(super) async fn has_ended_child(&self, attempt: &Attempt) -> Result<bool, Error> {
        if !attempt.read(|state| state.awaits_children()) || mutated(Mutant::SuspensionMissesChild)
        {
            return Ok(false);
        }
        let Some(family) = self.family(&attempt.name).await? else {
            return Ok(true);
        };
        let is_awaited = |child: &Child| attempt.read(|state| state.awaits_child(&child.step));
        let (view, ended) = (self.view(), child_rows_in(family.id, true));
        Ok(!view.children_where(&ended, is_awaited).await?.is_empty())
    }

    pub(super) async fn take_end(
        &mut self,
        parent: Parent,
        token: u64,
        outcome: RunOutcome,
    ) -> Result<Option<DueChild>, Error> {
        let job = &parent.job;
        let [open, ended] =
            [false, true].map(|it| child_rows_in(parent.family, it) + &parent.step_id);
        let child = self.view().shared::<Child>(&open).await?;
        let Some(mut child) = child.filter(|child| child.token == token) else {
            return Ok(None);
        };
        self.put_shared(open, None)?;
        let Some(mut family) = self.family(job).await?.filter(|it| it.id == parent.family) else {
            return Ok(None);
        };
        family.open = family.open.saturating_sub(1);
        let delay = WAKE_DELAY_PER_CHILD * family.open * u32::from(outcome.is_ok());
        child.outcome = Some(outcome);
        self.put_family(job, family)?;
        self.put_shared(ended, Some(text(encode(&child))))?;
        let Some(wait) = self.writer.content.head().waits.get(job).cloned() else {
            return Ok(self.id_of(job).map(|id| (id, child.step)));
        };
        let until_ms = later(self.writer.records.node.now_ms(), delay.min(MAX_WAKE_DELAY));
        if delay.is_zero() {
            self.writer.renew_job(job, None);
        } else if until_ms < wait.until_ms {
            self.writer.renew_job(job, Some(Wait { until_ms, ..wait }));
        }
        Ok(None)
    }

    /// Aborts the children of a job that has ended, or else has failed for good. The latter may be resumed, and then needs their outcomes.
    pub(super) async fn abort_children(&mut self, job: &str, has_ended: bool) -> Result<(), Error> {
        let Some(mut family) = self.family(job).await? else {
            return Ok(());
        };
        family.round += 1;
        match has_ended {
            true => self.put_shared(family_row(job), None)?,
            false => self.put_family(job, family)?,
        }
        let sweep = Sweep {
            job: job.to_owned(),
            family: family.id,
            after: child_rows(family.id).into(),
            interval_ms: None,
        };
        // One transaction may end many parents, so only the first page of all is part of it.
        match self.writer.changes.edits.sends.len() < CHILDREN_PER_PAGE {
            true => self.sweep(sweep).await,
            false => self.send_to_self(&Message::Sweep(sweep), Duration::ZERO),
        }
    }

    /// Aborts the children of steps that have lost a race or were cut off. A step that has ended has no open child.
    pub(super) async fn abort_losers(
        &mut self,
        attempt: &Attempt,
        steps: &[&str],
        reason: &str,
    ) -> Result<(), Error> {
        let family = self.family(&attempt.name).await?;
        let Some(family) = family.filter(|_| !mutated(Mutant::LostChildGoesOn)) else {
            return Ok(());
        };
        let seed = self.seed(attempt).await?;
        for step in steps {
            let step_id = self.id_of_step(attempt, seed.clone(), step).await?;
            let open = child_rows_in(family.id, false) + &step_id;
            let child = self.view().shared::<Child>(&open).await?;
            if let Some(mut child) = child.filter(|child| !child.is_detached) {
                child.round = LOST_ROUND;
                self.put_shared(open, Some(text(encode(&child))))?;
                self.abort(child, reason)?;
            }
        }
        Ok(())
    }

    /// The job acts on the error of `step`, so a race that this error has decided is over.
    pub(super) async fn abort_losers_to_error(
        &mut self,
        attempt: &Attempt,
        step: &str,
    ) -> Result<(), Error> {
        let losers = attempt.read(|state| state.errors.losers_to(step).to_vec());
        if losers.is_empty() || mutated(Mutant::ChildOutlivesFailedRace) {
            return Ok(());
        }
        let losers = Vec::from_iter(losers.iter().map(String::as_str));
        Box::pin(self.abort_losers(attempt, &losers, "it has lost its race")).await
    }

    fn abort(&mut self, child: Child, reason: &str) -> Result<(), Error> {
        if child.is_detached || mutated(Mutant::ChildOutlivesParent) {
            return Ok(());
        }
        let abort = Message::Abort {
            job: child.job,
            token: child.token,
            reason: reason.to_owned(),
        };
        self.send(child.entity, &abort, Duration::ZERO)
    }

    pub(super) async fn sweep(&mut self, mut sweep: Sweep) -> Result<(), Error> {
        let family = self.family(&sweep.job).await?;
        let round = family.filter(|it| it.id == sweep.family).map(|it| it.round);
        let items = Items::prefix(child_rows(sweep.family)).after(&sweep.after);
        let page = self.view().children(&items).await?;
        let last = page.get(CHILDREN_PER_PAGE - 1).map(|it| it.0.clone());
        for (item, child) in page {
            if round.is_none() {
                self.put_shared(&item, None)?;
            }
            match (round, sweep.interval_ms) {
                _ if child.outcome.is_some() => {}
                (None, _) => self.abort(child, "its parent has ended or was cancelled")?,
                (Some(round), None) if child.round < round => {
                    self.abort(child, "its parent has failed")?
                }
                (Some(_), None) => {}
                (Some(_), Some(_)) => {
                    let step_id = &item[child_rows_in(sweep.family, false).len()..];
                    let step_id = String::from_utf8_lossy(step_id);
                    let check = Message::Check {
                        job: child.job,
                        token: child.token,
                        parent: self.address(&sweep.job, sweep.family, &step_id),
                    };
                    self.send(child.entity, &check, Duration::ZERO)?;
                }
            }
        }
        let mut delay = Duration::ZERO;
        match (last, sweep.interval_ms) {
            (Some(last), _) => sweep.after = last,
            (None, Some(interval_ms)) if round.is_some() => {
                delay = Duration::from_millis(interval_ms);
                sweep.after = child_rows(sweep.family).into();
                sweep.interval_ms = Some(interval_ms.saturating_mul(2).min(MAX_CHECK_INTERVAL_MS));
            }
            (None, _) => return Ok(()),
        }
        self.send_to_self(&Message::Sweep(sweep), delay)
    }

    /// If the transaction has deleted the entity, tells the parents of its runs, and aborts the children of its jobs.
    pub(crate) async fn end_deleted_runs(&mut self) -> Result<(), Error> {
        let head = self.writer.changes.deleted_head.clone();
        let Some(head) = head.filter(|_| !mutated(Mutant::DeletionLeavesFamily)) else {
            return Ok(());
        };
        let unchanged = Changes::default();
        let stored = Reader {
            head: &head,
            locked: Some((self.lock, &unchanged)),
            ..self.view()
        };
        let mut runs = Vec::new();
        for job in head.jobs.keys().chain(head.kept.keys()) {
            runs.extend(stored.run(job).await?.map(|run| (job, run)));
        }
        let children = stored.open_children().await?;
        // The next check wakes any further ones.
        for (_, parent, token) in stored.watchers("").await? {
            self.wake_watcher(parent, token)?;
        }
        for (job, run) in runs {
            let is_own = head.jobs.get(job).copied() == self.writer.changes.attempt;
            if is_own || run.parent.is_some() {
                let outcome = self.outcome_of_run(job, DELETED).await?;
                self.report(job, run, outcome)?;
            }
        }
        let aborted = (children.into_iter())
            .try_for_each(|child| self.abort(child, "the entity of its parent was deleted"));
        aborted.map_err(|error| {
            error.map_message(|text| text + "; cancel the jobs with many children first")
        })
    }
}
