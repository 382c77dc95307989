//! Keeps the steps of a job that has failed for good, and resumes it (rule W14).

use super::{Steps, json, parse, text};
use crate::format::head::Head;
use crate::format::job_notes::{Kept, MAX_NOTED_REASON_BYTES};
use crate::format::record::State;
use crate::format::steps::{
    EXHAUSTED, FAILURE, FINAL, HANDLER, HANDLER_SIGNAL, KEEP, KEPT, LEFT, RESUMED, SEED,
    SHARED_MAP, begun_row, event_row, kept_job_of, kept_map_of, map_of, signal_row, step_row,
    wait_row,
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
    /// Has the job kept when the handler of its failure ends. `if_exhausted` is for a program that has no such handler.
    pub(crate) async fn keep_steps(
        &mut self,
        attempt: &Attempt,
        if_exhausted: bool,
    ) -> Result<(), Error> {
        self.check_current(attempt)?;
        let (job, gateway) = (&attempt.name, &self.writer.records.gateway);
        if attempt.failure.is_none() {
            return Err(Error::invalid(
                "only the handler of a failure can keep the steps of its job",
            ));
        }
        if if_exhausted
            && (!gateway.keeps_jobs()
                || self.get(job, EXHAUSTED).await?.is_none()
                || mutated(Mutant::ExhaustedJobVanishes))
        {
            return Ok(());
        }
        gateway.check_indexes()?;
        self.put(job, KEEP, text(""))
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
        for row in [FAILURE, EXHAUSTED, KEPT] {
            self.remove(job, row);
        }
        if mutated(Mutant::ResumedJobGetsNewSeed) {
            self.remove(job, SEED);
        }
        let resumed: Option<u32> = self.view().job_json(job, RESUMED).await?;
        self.put(job, RESUMED, json(&resumed.unwrap_or(0).saturating_add(1)))?;
        self.writer.remove_outcome(job);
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
    pub(crate) async fn note_going_on(&mut self, attempt: &Attempt) -> Result<(), Error> {
        if attempt.failure.is_none()
            && lock(&attempt.stored).may_have_errors()
            && !mutated(Mutant::HandledErrorForgotten)
        {
            self.take_rows(&attempt.name, FINAL).await?;
        }
        Ok(())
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
