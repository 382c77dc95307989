//! Remembers what a job has last read or written of its value and its rows (rule W25).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use funk_state::internal::blob::{Attempt, digest};

use crate::state::collections::hash;
use crate::state::operation::{Change, Operation, Read};

/// So many rows of one attempt are watched.
const MAX_ROWS: usize = 1 << 16;
/// Of further rows, only the digests are kept.
const MAX_BYTES: usize = 16 << 20;

/// The id of the step whose try an operation belongs to. `None` is the job's own code.
pub(super) type Branch = Option<String>;
/// The hashes of a row's map and item. `None` is the entity's value.
pub(super) type Target = Option<(u64, u64)>;
/// The bases that follow from the writes of an open transaction. They end with a rollback.
pub(super) type Unsettled = BTreeMap<Target, Base>;

fn row_target((map, item): (&str, &[u8])) -> (u64, u64) {
    (hash(map), hash(item))
}

/// The value or the single row that an operation reads.
pub(super) fn read_by(operation: &Operation) -> Option<Target> {
    match operation {
        Operation::Get | Operation::Snapshot(None) => Some(None),
        Operation::Read(Read::Row(map, item)) | Operation::Snapshot(Some(Read::Row(map, item))) => {
            Some(Some(row_target((map, item))))
        }
        _ => None,
    }
}

/// An operation that replaces or deletes the value or a single row.
pub(super) struct Write<'a> {
    /// Its map and item.
    pub(super) row: Option<(&'a str, &'a [u8])>,
    pub(super) value: Option<&'a [u8]>,
}

impl<'a> Write<'a> {
    pub(super) fn of(operation: &'a Operation) -> Option<Self> {
        let (row, value) = match operation {
            Operation::Put(value) => (None, Some(value.as_slice())),
            Operation::Delete => (None, None),
            Operation::Change(Change::Row(map, item, value)) => {
                (Some((map.as_str(), item.as_slice())), value.as_deref())
            }
            _ => return None,
        };
        Some(Self { row, value })
    }

    pub(super) fn target(&self) -> Target {
        self.row.map(row_target)
    }

    /// The base of the next write. `job` is set for its own code.
    ///
    /// A replay gets the digest of the write that was committed, because its own may have another time in it.
    pub(super) fn to_base(&self, job: Option<&Attempt>) -> Base {
        let mut base = Base::new(self.value.map(Bytes::copy_from_slice));
        let committed = job.map(|job| job.observe_as(&("write", self.row), digest(&self.value)));
        base.digests.extend(committed);
        base
    }
}

/// What a job knows of a value or a row.
#[derive(Clone)]
pub(super) struct Base {
    /// `None` if it is absent, or was not kept.
    pub(super) value: Option<Bytes>,
    /// Those of the contents that have no change which the job has not seen.
    digests: BTreeSet<u64>,
}

impl Base {
    fn new(value: Option<Bytes>) -> Self {
        let digests = [digest(&value.as_deref())].into();
        Self { value, digests }
    }

    pub(super) fn has_seen(&self, present: Option<&[u8]>) -> bool {
        self.digests.contains(&digest(&present))
    }

    fn bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }
}

#[derive(Default)]
struct Try {
    /// What it has read by itself. Its journal checks those reads (rule W13).
    read: BTreeSet<Target>,
    /// What it has committed from the job's copies.
    written: BTreeMap<Target, Base>,
}

/// The bases of all branches of an attempt.
#[derive(Default)]
pub(super) struct Bases {
    own: BTreeMap<Target, Base>,
    /// The size of their values.
    bytes: usize,
    /// By the ids of their steps.
    tries: BTreeMap<String, Try>,
}

impl Bases {
    fn try_of(&self, branch: &Branch) -> Option<&Try> {
        self.tries.get(branch.as_ref()?)
    }

    /// Whether a write of this branch may be based on a read of the job's own code.
    pub(super) fn is_watched(&self, branch: &Branch, target: Target) -> bool {
        let of_try = self.try_of(branch);
        self.own.contains_key(&target) && of_try.is_none_or(|it| !it.read.contains(&target))
    }

    pub(super) fn get<'a>(
        &'a self,
        branch: &Branch,
        unsettled: Option<&'a Unsettled>,
        target: Target,
    ) -> Option<&'a Base> {
        let written = self.try_of(branch).map(|it| &it.written);
        let mut layers = [unsettled, written, Some(&self.own)].into_iter().flatten();
        let base = layers.find_map(|layer| layer.get(&target));
        base.filter(|_| self.is_watched(branch, target))
    }

    pub(super) fn add_read(
        &mut self,
        branch: &Branch,
        unsettled: &mut Unsettled,
        target: Target,
        value: Option<Bytes>,
    ) {
        let is_watched = self.own.contains_key(&target);
        match (branch, unsettled.get_mut(&target)) {
            (Some(id), _) if is_watched => {
                let of_try = self.tries.entry(id.clone()).or_default();
                of_try.read.insert(target);
            }
            (None, Some(base)) => *base = Base::new(value),
            (None, None) if is_watched || target.is_none() || self.own.len() < MAX_ROWS => {
                self.set_own(target, Base::new(value));
            }
            _ => {}
        }
    }

    /// A transaction of this branch is committed.
    pub(super) fn settle(&mut self, branch: &Branch, unsettled: Unsettled) {
        for (target, base) in unsettled {
            let Some(id) = branch else {
                self.set_own(target, base);
                continue;
            };
            // A replay does not run the try, so the value of the job's base must not depend on it.
            if let Some(own) = self.own.get_mut(&target) {
                own.digests.extend(&base.digests);
            }
            let of_try = self.tries.entry(id.clone()).or_default();
            of_try.written.insert(target, base);
        }
    }

    fn set_own(&mut self, target: Target, mut base: Base) {
        self.bytes -= self.own.get(&target).map_or(0, Base::bytes);
        if target.is_some() && self.bytes + base.bytes() > MAX_BYTES {
            base.value = None;
        }
        self.bytes += base.bytes();
        self.own.insert(target, base);
    }

    /// The job has deleted all rows of the map with this hash, or else of all maps.
    pub(super) fn forget_rows(&mut self, unsettled: &mut Unsettled, map: Option<u64>) {
        let stays = |row: &Target| row.is_none_or(|(own, _)| map.is_some_and(|map| map != own));
        unsettled.retain(|target, _| stays(target));
        self.own.retain(|target, _| stays(target));
        self.bytes = self.own.values().map(Base::bytes).sum();
    }

    pub(super) fn forget_try(&mut self, id: &str) {
        self.tries.remove(id);
    }
}
