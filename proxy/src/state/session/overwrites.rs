//! Keeps a job from overwriting a change that it has not seen (rule W25).

use std::collections::{BTreeMap, BTreeSet};

use super::Session;
use super::journals::Branch;
use crate::mutants::{Mutant, mutated};
use crate::state::collections::{self, hash};
use crate::state::fault::Fault;
use crate::state::operation::{Change, Operation, Read};

/// So many rows of one attempt are watched.
const MAX_ROWS: usize = 1 << 16;

/// The hash of a row's map and item. `None` is the entity's value.
pub(super) type Target = Option<u64>;

fn row(map: &str, item: &[u8]) -> Target {
    Some(hash((map, item)))
}

/// What the branches of a job have read.
#[derive(Default)]
pub(super) struct Reads {
    /// The hash of what the job's own code has last read, and those of what the job has since written over that.
    own: BTreeMap<Target, BTreeSet<u64>>,
    /// What each try has read by itself, by the id of its step. The try's journal checks those reads (rule W13).
    tries: BTreeMap<String, BTreeSet<Target>>,
}

impl Reads {
    pub(super) fn add(&mut self, branch: &Branch, target: Target, value: Option<&[u8]>) {
        let is_watched = self.own.contains_key(&target);
        match branch {
            Some(id) if is_watched => _ = self.tries.entry(id.clone()).or_default().insert(target),
            None if is_watched || target.is_none() || self.own.len() < MAX_ROWS => {
                self.own.insert(target, [hash(value)].into());
            }
            _ => {}
        }
    }

    pub(super) fn forget_try(&mut self, id: &str) {
        self.tries.remove(id);
    }

    /// Whether a write of this branch may be based on a read of the job's own code.
    fn is_watched(&self, branch: &Branch, target: Target) -> bool {
        let of_try = branch.as_ref().and_then(|id| self.tries.get(id));
        self.own.contains_key(&target) && of_try.is_none_or(|read| !read.contains(&target))
    }
}

impl Session {
    /// Notes that an operation of a job reads its entity. Returns the value or the single row that it reads.
    pub(super) fn begin_read(&self, operation: &Operation) -> Option<Target> {
        let is_read = matches!(operation, Operation::Snapshot(_))
            || (operation.reveals_state()
                && !matches!(operation, Operation::Step(_) | Operation::Change(_)));
        if let Some(job) = &self.admission.job
            && is_read
            && self.journals.current.is_none()
        {
            job.note_read();
        }
        match operation {
            Operation::Get | Operation::Snapshot(None) => Some(None),
            Operation::Read(Read::Row(map, item))
            | Operation::Snapshot(Some(Read::Row(map, item))) => Some(row(map, item)),
            _ => None,
        }
    }

    /// Ends the attempt if an operation would replace something that has changed since the job has read it.
    pub(super) async fn check_overwrite(&mut self, operation: &Operation) -> Result<(), Fault> {
        let (place, written) = match operation {
            Operation::Put(value) => (None, Some(&value[..])),
            Operation::Delete => (None, None),
            Operation::Change(Change::Row(map, item, value)) => {
                (Some((map, item)), value.as_deref())
            }
            Operation::Change(Change::ClearMap(_)) => {
                self.reads.own.retain(|target, _| target.is_none());
                return Ok(());
            }
            _ => return Ok(()),
        };
        let target = place.and_then(|(map, item)| row(map, item));
        if let Some(job) = self.admission.job.clone()
            && self.reads.is_watched(&self.journals.current, target)
        {
            let blob = &*self.lock().await?;
            let present = match place {
                Some((map, item)) => collections::map(map).get(blob, item).await,
                None => Ok(blob.value()),
            };
            let present = present.map_err(|error| job.excuse(error))?;
            let seen = self.reads.own.entry(target).or_default();
            if !seen.contains(&hash(present.as_deref())) && !mutated(Mutant::JobOverwritesChange) {
                let what = place.map_or("the entity's value".to_owned(), |(map, _)| {
                    format!("a row of the map {map:?}")
                });
                return Err(job
                    .halt(format!(
                        "{what} has changed since the job read it, so the job runs again; \
                     to avoid that, read it again just before you change it, or use update_once"
                    ))
                    .into());
            }
            seen.insert(hash(written));
        }
        if matches!(operation, Operation::Delete) {
            self.reads.own.retain(|target, _| target.is_none());
        }
        Ok(())
    }
}
