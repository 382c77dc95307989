//! Discards the changes of a job's own code that an earlier attempt has committed (rule W23).

use funk_state::internal::blob::{Effects, Verdict};

use super::Session;
use crate::state::collections::hash;
use crate::state::fault::Fault;
use crate::state::operation::{Change, Operation, Step};
use crate::state::steps::caller;

/// What a transaction has changed.
#[derive(Clone, Copy, Default)]
pub(super) struct Summary {
    pub(super) effects: Effects,
    /// A hash of its changes, without the times that differ in each attempt.
    fingerprint: u64,
}

impl Summary {
    pub(super) fn add(&mut self, operation: &Operation) {
        // A result or an order to keep the job can be stored any number of times.
        if !operation.is_change() || matches!(operation, Operation::Step(_)) {
            return;
        }
        let is_message = matches!(operation, Operation::Change(Change::Send { .. }));
        let own = match operation {
            Operation::Put(value) => hash(value),
            Operation::SetTimer(name, _) => hash(name),
            Operation::Change(Change::Expiry(time)) => hash(time.is_some()),
            Operation::Change(Change::Row(map, item, value)) => hash((map, item, value)),
            Operation::Change(Change::Append(log, entry)) => hash((log, entry)),
            Operation::Change(Change::Send {
                kind, key, message, ..
            }) => hash((kind.as_str(), key, message)),
            other => hash(format!("{other:?}")),
        };
        self.effects.include(Effects {
            changes: u32::from(!is_message),
            messages: u32::from(is_message),
        });
        self.fingerprint = hash((self.fingerprint, own));
    }
}

impl Session {
    /// Tells the owner how far the job has come. Call it before an operation that commits the current branch's transaction.
    pub(super) async fn discard_if_replayed(&mut self, operation: &Operation) -> Result<(), Fault> {
        let Some(job) = self.admission.job.clone() else {
            return Ok(());
        };
        let is_in_try = self.journals.current.is_some();
        let Summary {
            effects,
            fingerprint,
        } = match is_in_try {
            true => Summary::default(),
            false => self.journals.summary(),
        };
        let verdict = match operation {
            Operation::Step(Step::Begin {
                name,
                reports_errors,
                ..
            }) => {
                let (blob, caller) = (self.lock().await?, caller(*reports_errors, is_in_try));
                let reached = blob.reach_step(&job, name, caller, is_in_try, effects);
                reached.await
            }
            Operation::Step(Step::Wait {
                name,
                awaited,
                skipped,
                ..
            }) => {
                skipped
                    .iter()
                    .for_each(|count| job.skip_events(name, *count));
                let blob = self.lock().await?;
                blob.reach_wait(&job, name, awaited, effects).await
            }
            Operation::Commit if !is_in_try => {
                self.lock().await?.reach_commit(&job, effects, fingerprint)
            }
            _ => return Ok(()),
        };
        let verdict = verdict.map_err(|error| job.excuse(error))?;
        if verdict == Verdict::Discard && effects != Effects::NONE {
            self.lock().await?.revert();
            // Resuming a job deletes its result, so each attempt sets that again.
            for operation in self.journals.take_steps() {
                self.apply(operation).await?;
            }
        }
        Ok(())
    }
}
