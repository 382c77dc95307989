//! Keeps a job from overwriting a change that it has not seen (rule W25).

use std::collections::{BTreeMap, BTreeSet};

use funk_state::internal::blob::{Attempt, digest};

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
/// A row's map and item. `None` is the entity's value.
type Place<'a> = Option<(&'a str, &'a [u8])>;

fn target_of(place: Place<'_>) -> Target {
    place.map(hash)
}

/// The value or the single row that an operation reads.
pub(super) fn read_by(operation: &Operation) -> Option<Target> {
    match operation {
        Operation::Get | Operation::Snapshot(None) => Some(None),
        Operation::Read(Read::Row(map, item)) | Operation::Snapshot(Some(Read::Row(map, item))) => {
            Some(target_of(Some((map, item))))
        }
        _ => None,
    }
}

/// The value or the single row that an operation replaces, and with what.
fn written_by(operation: &Operation) -> Option<(Place<'_>, Option<&[u8]>)> {
    match operation {
        Operation::Put(value) => Some((None, Some(value))),
        Operation::Delete => Some((None, None)),
        Operation::Change(Change::Row(map, item, value)) => {
            Some((Some((map, item)), value.as_deref()))
        }
        _ => None,
    }
}

/// What a job knows of a value or a row.
struct Seen {
    /// The digest of what its own code has last read, and those of what the job has since written over that.
    digests: BTreeSet<u64>,
    /// The number of that read, unless the job's own code has written since. A new reply would then have that change twice.
    refreshable: Option<u32>,
}

/// A write that would replace an unseen change.
#[derive(Clone)]
pub(super) struct Overwrite {
    what: String,
    refreshable: Option<u32>,
}

impl Overwrite {
    fn halt(&self, job: &Attempt) -> Fault {
        let reason = format!(
            "{} has changed since the job read it, so the job cannot store its copy; \
             read it again just before you change it, or use update_once",
            self.what
        );
        job.halt_outdated(reason, self.refreshable).into()
    }
}

/// What the branches of a job have read.
#[derive(Default)]
pub(super) struct Reads {
    own: BTreeMap<Target, Seen>,
    /// What each try has read by itself, by the id of its step. The try's journal checks those reads (rule W13).
    tries: BTreeMap<String, BTreeSet<Target>>,
}

impl Reads {
    /// `number` is that of a recorded read.
    pub(super) fn add(
        &mut self,
        branch: &Branch,
        target: Target,
        value: Option<&[u8]>,
        number: Option<u32>,
    ) {
        let is_watched = self.own.contains_key(&target);
        match branch {
            Some(id) if is_watched => _ = self.tries.entry(id.clone()).or_default().insert(target),
            None if is_watched || target.is_none() || self.own.len() < MAX_ROWS => {
                let seen = Seen {
                    digests: [digest(&value)].into(),
                    refreshable: number,
                };
                self.own.insert(target, seen);
            }
            _ => {}
        }
    }

    /// Notes a write of the job's own code, and returns what to [add](Self::add_written) once it is applied.
    ///
    /// A replay gets the digest of the write that was committed, because its own may have another time in it.
    pub(super) fn note_write(&self, job: &Attempt, operation: &Operation) -> Option<(Target, u64)> {
        let (place, written) = written_by(operation)?;
        let target = Some(target_of(place)).filter(|target| self.own.contains_key(target))?;
        Some((target, job.observe_as(&("write", place), digest(&written))))
    }

    pub(super) fn add_written(&mut self, target: Target, digest: u64) {
        if let Some(seen) = self.own.get_mut(&target) {
            seen.digests.insert(digest);
            seen.refreshable = seen
                .refreshable
                .filter(|_| mutated(Mutant::RefreshDoublesChange));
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
    /// Ends the attempt if an operation would replace something that has changed since the job has read it.
    ///
    /// In a replay that is usual, and matters only if the transaction [is committed](Self::check_deferred_overwrite).
    pub(super) async fn check_overwrite(&mut self, operation: &Operation) -> Result<(), Fault> {
        if let Operation::Delete | Operation::Change(Change::ClearMap(_)) = operation {
            self.reads.own.retain(|target, _| target.is_none());
        }
        let (Some(job), Some((place, written))) =
            (self.admission.job.clone(), written_by(operation))
        else {
            return Ok(());
        };
        let target = target_of(place);
        if !self.reads.is_watched(&self.journals.current, target) {
            return Ok(());
        }
        let blob = &*self.lock().await?;
        let present = match place {
            Some((map, item)) => collections::map(map).get(blob, item).await,
            None => Ok(blob.value()),
        };
        let present = digest(&present.map_err(|error| job.excuse(error))?.as_deref());
        let seen = self.reads.own.get_mut(&target).expect("it is watched");
        if !seen.digests.contains(&present) && !mutated(Mutant::JobOverwritesChange) {
            let overwrite = Overwrite {
                what: place.map_or("the entity's value".to_owned(), |(map, _)| {
                    format!("a row of the map {map:?}")
                }),
                refreshable: seen.refreshable,
            };
            if !(self.journals.is_own_code() && job.is_replaying()) {
                return Err(overwrite.halt(&job));
            }
            self.journals.defer(overwrite);
        }
        seen.digests.insert(digest(&written));
        Ok(())
    }

    /// Call it before the current branch's changes are committed.
    pub(super) fn check_deferred_overwrite(&self) -> Result<(), Fault> {
        match self.admission.job.as_ref().zip(self.journals.deferred()) {
            Some((job, overwrite)) => Err(overwrite.halt(job)),
            None => Ok(()),
        }
    }
}
