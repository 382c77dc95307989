//! Gives a job's own code the replies of its earlier attempts, and discards the changes that they have committed (rule W23).

use bytes::Bytes;
use funk_state::internal::blob::{Attempt, Effects, Verdict, bounds};

use super::Session;
use crate::state::collections::hash;
use crate::state::fault::Fault;
use crate::state::operation::{Change, JobOrder, Operation, Read, Step};
use crate::state::reply::Reply;
use crate::state::steps::caller;

/// Counts an operation among the changes of its transaction.
pub(super) fn add_effect(effects: &mut Effects, operation: &Operation) {
    // A result or an order to keep the job can be stored any number of times.
    if !operation.is_change() || matches!(operation, Operation::Step(_)) {
        return;
    }
    // Without the times that differ in each attempt.
    let own = match operation {
        Operation::Put(value) => hash(value),
        Operation::SetTimer(name, ..) => hash(name),
        Operation::Change(Change::Expiry(time)) => hash(time.is_some()),
        Operation::Change(Change::Row(map, item, value)) => hash((map, item, value)),
        Operation::Change(Change::Append(log, entry)) => hash((log, entry)),
        Operation::Change(Change::Send {
            kind, key, message, ..
        }) => hash((kind.as_str(), key, message)),
        // Without the trace, which differs too. Running jobs have stored hashes of this text.
        Operation::Change(Change::Job(job, change, _)) => {
            hash(format!("Change(Job({job:?}, {change:?}))"))
        }
        other => hash(format!("{other:?}")),
    };
    effects.changes = effects.changes.saturating_add(1);
    let is_write = !matches!(operation, Operation::Change(Change::Terms(..)));
    effects.writes = effects.writes.saturating_add(is_write.into());
    effects.fingerprint = hash((effects.fingerprint, own));
}

/// What an operation asks of the entity: a sort, a name and details. Its hash is stored.
pub(super) struct Question(&'static str, String, Vec<u8>);

impl Question {
    /// `None` if its reply shows nothing of the entity.
    pub(super) fn of(operation: &Operation) -> Option<Self> {
        let span = |index: u64, limit: usize| [index, limit as u64].map(u64::to_le_bytes).concat();
        let (sort, name, details) = match operation {
            Operation::Get | Operation::Snapshot(None) => ("value", "", Vec::new()),
            Operation::GetExpiry => ("expiry", "", Vec::new()),
            Operation::GetTimer(name) => ("timer", &**name, Vec::new()),
            Operation::GetTerms(name) => ("terms", &**name, Vec::new()),
            Operation::GetJob(name) => ("job", &**name, Vec::new()),
            Operation::Change(Change::Append(name, _)) => ("append", &**name, Vec::new()),
            Operation::Job(name, JobOrder::TakeUnread { .. }) => ("unread", &**name, Vec::new()),
            Operation::Job(name, _) => ("order", &**name, Vec::new()),
            Operation::Read(read) | Operation::Snapshot(Some(read)) => match read {
                Read::Row(name, item) => ("row", &**name, item.clone()),
                Read::Rows(name, items, limit) => ("rows", &**name, bounds(items, *limit).into()),
                Read::EntriesFrom(name, index, limit) => ("from", &**name, span(*index, *limit)),
                Read::EntriesBefore(name, end, limit) => ("before", &**name, span(*end, *limit)),
            },
            _ => return None,
        };
        Some(Self(sort, name.to_owned(), details))
    }

    /// What the job is to get in place of the entity's `present` reply.
    pub(super) fn reply(&self, job: &Attempt, present: Reply) -> Reply {
        let Self(sort, name, details) = self;
        if *sort != "append" {
            job.note_read();
        }
        let observed = job.observe(&(sort, name, details), encode(&present));
        decode(&observed).unwrap_or(present)
    }
}

/// Part of the stored format.
fn encode(reply: &Reply) -> Bytes {
    match reply {
        Reply::Value(None) => b"-".to_vec(),
        Reply::Value(Some(value)) => [b"v", &value[..]].concat(),
        Reply::Json(text) => [b"j", text.as_bytes()].concat(),
        Reply::Appended(position) => format!("p{position}").into_bytes(),
        _ => b"+".to_vec(),
    }
    .into()
}

fn decode(recorded: &Bytes) -> Option<Reply> {
    let text = || str::from_utf8(&recorded[1..]).ok();
    match recorded.first()? {
        b'-' => Some(Reply::Value(None)),
        b'v' => Some(Reply::Value(Some(recorded.slice(1..)))),
        b'j' => Some(Reply::Json(text()?.to_owned())),
        b'p' => Some(Reply::Appended(text()?.parse().ok()?)),
        b'+' => Some(Reply::Done),
        _ => None,
    }
}

impl Session {
    /// Tells the owner how far the job has come. Call it before an operation that commits the current branch's transaction.
    pub(super) async fn discard_if_replayed(&mut self, operation: &Operation) -> Result<(), Fault> {
        let Some(job) = self.admission.job.clone() else {
            return Ok(());
        };
        if let Operation::Step(
            Step::Begin { seen: Some(_), .. } | Step::Wait { seen: Some(_), .. } | Step::Flush,
        ) = operation
        {
            job.rely_on_reports();
        }
        let is_in_try = self.journals.current.is_some();
        let effects = match is_in_try {
            true => Effects::NONE,
            false => self.journals.effects(),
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
            Operation::Commit if self.journals.is_own_code() => {
                self.lock().await?.reach_commit(&job, effects).await
            }
            Operation::Step(Step::Flush | Step::Suspend) => {
                self.lock().await?.reach_flush(&job, effects).await
            }
            _ => Ok(Verdict::Commit),
        };
        let verdict = verdict.map_err(|error| job.excuse(error))?;
        self.follow(verdict, effects).await
    }

    /// Prepares the current branch's transaction for its commit, which has no changes if they are repeats.
    pub(super) async fn follow(&mut self, verdict: Verdict, effects: Effects) -> Result<(), Fault> {
        if verdict == Verdict::Commit {
            return self.check_merges();
        }
        if effects != Effects::NONE {
            self.lock().await?.revert();
            // An earlier attempt has committed these writes.
            self.settle_bases();
            // Resuming a job deletes its result, so each attempt sets that again.
            for operation in self.journals.take_steps() {
                self.apply(operation).await?;
            }
        }
        Ok(())
    }
}
