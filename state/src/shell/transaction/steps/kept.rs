//! Keeps the steps of a job that has failed for good, and resumes it (rule W14).

use super::{Steps, json, parse, text};
use crate::format::head::Head;
use crate::format::job_notes::{Kept, MAX_NOTED_REASON_BYTES};
use crate::format::position::HANDLER_POSITION;
use crate::format::record::State;
use crate::format::steps::{
    EXHAUSTED, EXPIRED_REASON, FAILURE, FINAL, HANDLED, HANDLER, HANDLER_SIGNAL, KEEP, KEPT, LEFT,
    REPLACED_REASON, RESUMED, SEED, SHARED_MAP, begun_row, event_row, kept_job_of, kept_map_of,
    map_of, order_rows, signal_row, step_row, wait_row,
};
use crate::mutants::{Mutant, mutated};
use crate::shell::transaction::access::Writer;
use crate::shell::transaction::attempt::Attempt;
use crate::types::error::Error;
use crate::types::items::Items;
use crate::types::limits::MAX_JOBS;

use funk::internal::lock;

/// Resuming forgets so many steps and waits of the failure's handler, and so many final errors. They must fit one commit.
const MAX_FORGOTTEN: usize = 256;

fn rename(head: &mut Head, from: &str, to: String) {
    let map = head.maps.remove(from);
    head.maps.extend(map.map(|map| (to, map)));
}

impl Writer<'_> {
    /// For an import: restores the note in the entity's record that belongs to this row, if there is one.
    pub(crate) fn derive_note(&mut self, map: &str, item: &[u8], row: &State) {
        let item = str::from_utf8(item).unwrap_or_default();
        if let Some(job) = kept_job_of(map).filter(|_| item == KEPT)
            && let Ok(kept) = parse(row.clone())
        {
            self.note_kept(job, kept);
        } else if let Some(job) = item.strip_prefix(LEFT).filter(|_| map == SHARED_MAP)
            && let Ok(left) = parse(row.clone())
            && self.content.head().left.len() < MAX_JOBS
        {
            self.content
                .edit_head(|head| head.left.insert(job.to_owned(), left));
        }
    }

    fn note_kept(&mut self, job: &str, mut kept: Kept) {
        for text in kept.step.iter_mut().chain([&mut kept.reason]) {
            text.truncate(text.floor_char_boundary(MAX_NOTED_REASON_BYTES));
        }
        self.content
            .edit_head(|head| head.kept.insert(job.to_owned(), kept));
    }
}

impl Steps<'_> {
    /// Has the job kept when the handler of its failure ends.
    pub(crate) fn keep_steps(&mut self, attempt: &Attempt) -> Result<(), Error> {
        self.check_current(attempt)?;
        match attempt.failure.as_deref() {
            None => Err(Error::invalid(
                "only the handler of a failure can keep the steps of its job",
            )),
            // Such a job has no fault to repair, and would hold up its successor or the expiry.
            Some(REPLACED_REASON | EXPIRED_REASON) => Ok(()),
            Some(_) => {
                self.writer.records.gateway.check_indexes()?;
                self.put(&attempt.name, KEEP, text(""))
            }
        }
    }

    /// Whether a policy has run out, and no handler of the failure has begun a step or a wait, or has changed anything.
    pub(super) async fn is_left_unhandled(&self, job: &str) -> Result<bool, Error> {
        if !self.writer.records.gateway.keeps_jobs()
            || self.get(job, EXHAUSTED).await?.is_none()
            || mutated(Mutant::ExhaustedJobVanishes)
        {
            return Ok(false);
        }
        let (map, items) = (map_of(job), Items::prefix(HANDLED));
        Ok(self.view().items(&map, &items, 1).await?.is_empty()
            || mutated(Mutant::CompensatedJobKept))
    }

    /// Ends the handler of a failure, and keeps the job's map and its mailbox.
    pub(super) async fn keep_job(&mut self, job: &str) -> Result<(), Error> {
        let view = self.view();
        let kept = Kept {
            failed_ms: self.writer.records.node.now_ms(),
            step: view.job_json(job, EXHAUSTED).await?.flatten(),
            reason: view.failure(job).await?.unwrap_or_default(),
        };
        self.put(job, KEPT, json(&kept))?;
        self.remove(job, KEEP);
        self.writer.remove_tickets(job);
        self.writer.content.edit_head(|head| {
            rename(head, &map_of(job), kept_map_of(job));
            head.jobs.remove(job);
            head.waits.remove(job);
        });
        self.writer.note_kept(job, kept);
        Ok(())
    }

    /// Lets a kept job run again, without what has ended it.
    pub(super) async fn restore_job(&mut self, job: &str) -> Result<(), Error> {
        self.writer.content.edit_head(|head| {
            rename(head, &kept_map_of(job), map_of(job));
            head.kept.remove(job);
        });
        self.forget_final_errors(job).await?;
        for (name, _) in self.take_rows(job, HANDLER).await? {
            for row in [step_row, begun_row, wait_row, event_row] {
                self.remove(job, &row(&name));
            }
            self.remove_errors(job, &name, 0).await?;
        }
        for (name, _) in self.take_rows(job, HANDLER_SIGNAL).await? {
            self.remove(job, &signal_row(&name));
        }
        self.take_rows(job, order_rows(true)).await?;
        for row in [FAILURE, EXHAUSTED, KEPT, HANDLED, HANDLER_POSITION] {
            self.remove(job, row);
        }
        if mutated(Mutant::ResumedJobGetsNewSeed) {
            self.remove(job, SEED);
        }
        let resumed: Option<u32> = self.view().job_json(job, RESUMED).await?;
        self.put(job, RESUMED, json(&resumed.unwrap_or(0).saturating_add(1)))?;
        self.writer.remove_outcome(job);
        self.writer.note_if_overdue(job);
        self.writer.renew_job(job, None);
        Ok(())
    }

    /// Gives new tries to the steps that have run out of them, unless the job has gone on since.
    pub(crate) async fn forget_final_errors(&mut self, job: &str) -> Result<(), Error> {
        for (step, number) in self.take_rows(job, FINAL).await? {
            if !mutated(Mutant::FinalErrorStays) {
                self.remove_errors(job, &step, parse(number)?).await?;
            }
        }
        Ok(())
    }

    /// The job does something for the first time, which may depend on its errors so far. So they must stay (rule W6).
    ///
    /// If the handler of a failure does so, it has dealt with the job, which is then not kept.
    pub(crate) async fn note_going_on(&mut self, attempt: &Attempt) -> Result<(), Error> {
        if attempt.failure.is_none()
            && lock(&attempt.stored).may_have_errors()
            && !mutated(Mutant::HandledErrorForgotten)
        {
            self.take_rows(&attempt.name, FINAL).await?;
        }
        self.note_handled(attempt)
    }

    /// Notes that the handler of a failure changes something, unless that has already ended or restarted the job.
    pub(crate) fn note_handled(&mut self, attempt: &Attempt) -> Result<(), Error> {
        match self.id_of(&attempt.name) == Some(attempt.id) {
            true => self.note_handlers(attempt, HANDLED, ""),
            false => Ok(()),
        }
    }

    /// Removes and returns the first rows with a prefix, each with the name that follows it.
    async fn take_rows(&mut self, job: &str, prefix: &str) -> Result<Vec<(String, State)>, Error> {
        let (map, items) = (map_of(job), Items::prefix(prefix));
        let mut taken = Vec::new();
        for (item, row) in self.view().items(&map, &items, MAX_FORGOTTEN).await? {
            self.writer.put(&map, &item, None);
            let name = String::from_utf8_lossy(&item[prefix.len()..]).into_owned();
            taken.push((name, State::of_row(&row)?));
        }
        Ok(taken)
    }

    /// Notes that the handler of a failure, and not the job, has begun a step or a wait, or has consumed a signal. Resuming then forgets that.
    pub(super) fn note_handlers(
        &mut self,
        attempt: &Attempt,
        prefix: &str,
        name: &str,
    ) -> Result<(), Error> {
        match attempt.failure.is_some() && self.writer.records.gateway.keeps_jobs() {
            true => self.put(&attempt.name, &[prefix, name].concat(), text("")),
            false => Ok(()),
        }
    }
}
