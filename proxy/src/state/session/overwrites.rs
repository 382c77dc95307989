//! Merges a job's write with the changes that it has not seen, or else stops the job (rule W25).

use funk_state::internal::blob::{Conflict, merge};
use funk_state::limits::{MAX_ROW_BYTES, MAX_STATE_BYTES};

use super::bases::{Base, Write};
use super::{Session, Transaction};
use crate::mutants::{Mutant, mutated};
use crate::state::collections;
use crate::state::fault::Fault;
use crate::state::operation::{Change, Operation};
use crate::state::protocol::split_version;
use crate::state::reply::Reply;

/// The error of a job that cannot store the value, or a row of this map.
fn refusal(map: Option<&str>, why: &str) -> String {
    let what = map.map_or("the entity's value".to_owned(), |map| {
        format!("a row of the map {map:?}")
    });
    format!(
        "{what} has changed since the job read it, and the job's copy cannot be merged with it, because {why}; \
         read it again just before you change it, or use update_once"
    )
}

/// What to store in place of a write, or why there is nothing.
fn merged(base: &Base, write: &Write<'_>, present: Option<&[u8]>) -> Result<Vec<u8>, String> {
    let (Some(ours), Some(theirs)) = (write.value, present) else {
        return Err("one of them is deleted".to_owned());
    };
    let base = base.value.as_deref();
    let base = base.ok_or("it did not exist then, or the job has read too many rows")?;
    let [base, ours, theirs] = [base, ours, theirs].map(split_version);
    if base.0 != ours.0 || base.0 != theirs.0 {
        return Err("its version has changed".to_owned());
    }
    let json = merge(base.1, ours.1, theirs.1).map_err(|conflict| match conflict {
        Conflict::NoObject => "it is no JSON object".to_owned(),
        Conflict::Field(path) => format!("both have changed the field {:?}", path.join(".")),
    })?;
    let value = [ours.0, json.as_bytes()].concat();
    let limit = write.row.map_or(MAX_STATE_BYTES, |_| MAX_ROW_BYTES);
    match value.len() <= limit {
        true => Ok(value),
        false => Err(format!("the result would exceed {limit} bytes")),
    }
}

impl Session {
    /// Applies an operation. A write with a `base` keeps what has changed since.
    pub(super) async fn apply_merged(
        &mut self,
        mut operation: Operation,
        base: Option<&Base>,
    ) -> Result<Reply, Fault> {
        if let Some(base) = base.filter(|_| !mutated(Mutant::JobOverwritesChange)) {
            // Boxed, to keep the future of every request small.
            Box::pin(self.merge_into(&mut operation, base)).await?;
        }
        self.apply(operation).await
    }

    /// A conflict ends the attempt. In a replay it is usual, and matters only if the transaction [is committed](Self::check_merges).
    async fn merge_into(&mut self, operation: &mut Operation, base: &Base) -> Result<(), Fault> {
        let (Some(job), Some(write)) = (self.admission.job.clone(), Write::of(operation)) else {
            return Ok(());
        };
        let blob = &*self.lock().await?;
        let present = match write.row {
            Some((map, item)) => collections::map(map).get(blob, item).await,
            None => Ok(blob.value()),
        };
        let present = present.map_err(|error| job.excuse(error))?;
        if base.has_seen(present.as_deref()) {
            return Ok(());
        }
        let merged = merged(base, &write, present.as_deref());
        let merged = merged.map_err(|why| refusal(write.row.map(|(map, _)| map), &why));
        match (merged, operation) {
            (Ok(merged), Operation::Change(Change::Row(.., value))) => *value = Some(merged.into()),
            (Ok(merged), operation) => {
                *operation = Operation::Put(merged);
                self.lock().await?.note_merge();
            }
            (Err(reason), _) if self.journals.is_own_code() && job.is_replaying() => {
                self.journals.defer(reason);
            }
            (Err(reason), _) => return Err(job.halt(reason).into()),
        }
        Ok(())
    }

    /// Call it before the current branch's changes are committed.
    pub(super) fn check_merges(&self) -> Result<(), Fault> {
        let reason = match (self.journals.deferred(), &self.transaction) {
            (Some(reason), _) => reason.to_owned(),
            (None, Transaction::Open(blob, _)) if blob.has_doubtful_terms() => {
                refusal(None, "its index terms are set one by one")
            }
            _ => return Ok(()),
        };
        let job = self.admission.job.as_ref();
        job.map_or(Ok(()), |job| Err(job.halt(reason).into()))
    }
}
