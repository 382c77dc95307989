//! [`Reads`]: records what a job's own code reads, and gives later attempts the same replies (rule W23).
//!
//! The reads before one step, wait or commit are a *segment*. A read is matched within its segment, and by its key.
//! So code that adds or removes a read does not shift the others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::format::position::{Point, Read, Segment};
use crate::mutants::{Mutant, mutated};
use crate::types::limits::{MAX_RECORDED_JOB_BYTES, MAX_RECORDED_READ_BYTES};

/// An upper bound of what a read takes beside its bytes.
const READ_BYTES: usize = 20;
/// About what a row takes beside its reads.
const ROW_BYTES: usize = 128;

/// A segment of an earlier attempt that this one has yet to pass.
struct Replayed {
    /// By their keys.
    reads: BTreeMap<u64, VecDeque<Read>>,
    /// The keys of those that the attempt has got.
    served: BTreeSet<u64>,
    rest: Option<u64>,
    ends_with_commit: bool,
}

#[derive(Default)]
pub(crate) struct Reads {
    replayed: VecDeque<Replayed>,
    passed: usize,
    /// By their names: the steps and waits that end replayed segments, each with the number of segments up to it.
    ends: BTreeMap<String, Vec<(usize, Point)>>,
    /// The last recorded reply for each key.
    latest: BTreeMap<u64, Bytes>,
    /// What the job has read since its last segment, its size, and the keys that have not fitted.
    pending: Segment,
    pending_bytes: usize,
    left_out: BTreeSet<u64>,
    /// The number of all rows, and their size.
    rows: u32,
    bytes: usize,
    /// The rows that are not known to be committed, by their numbers.
    unstored: BTreeMap<u32, Bytes>,
}

fn bytes_of(segment: &Segment) -> usize {
    let reads = segment.reads.iter();
    let sizes = reads.map(|read| READ_BYTES + read.middle.len());
    ROW_BYTES + sizes.sum::<usize>()
}

impl Reads {
    pub(crate) fn new(segments: Vec<Segment>) -> Self {
        let mut all = Self::default();
        for segment in segments {
            (all.rows, all.bytes) = (all.rows + 1, all.bytes + bytes_of(&segment));
            all.load(segment);
        }
        all
    }

    fn load(&mut self, Segment { reads, rest, end }: Segment) {
        let mut segment = Replayed {
            reads: BTreeMap::new(),
            served: BTreeSet::new(),
            rest,
            ends_with_commit: end.is_none(),
        };
        for read in reads {
            segment.reads.entry(read.key).or_default().push_back(read);
        }
        self.replayed.push_back(segment);
        if let Some(point) = end {
            let ends = self.ends.entry(point.name.clone()).or_default();
            ends.push((self.replayed.len(), point));
        }
    }

    pub(crate) fn is_replaying(&self) -> bool {
        !self.replayed.is_empty()
    }

    /// Whether earlier attempts have got replies that this one has not.
    pub(crate) fn has_unserved(&self) -> bool {
        let mut queues = self.replayed.iter().flat_map(|it| it.reads.values());
        queues.any(|queue| !queue.is_empty())
    }

    /// The steps and waits at which the owner must see a replay arrive.
    pub(crate) fn ends(&self) -> impl Iterator<Item = &Point> {
        self.ends.values().flatten().map(|(_, point)| point)
    }

    pub(crate) fn rows(&self) -> u32 {
        self.rows
    }

    pub(crate) fn unstored(&self) -> &BTreeMap<u32, Bytes> {
        &self.unstored
    }

    pub(crate) fn note_stored(&mut self, row: u32) {
        self.unstored.remove(&row);
    }

    /// The job reads something, to which the entity now has this `reply`. Returns what the job gets.
    pub(crate) fn observe(&mut self, key: u64, reply: Bytes) -> Bytes {
        let Some(segment) = self.replayed.front_mut() else {
            self.record(key, &reply);
            return reply;
        };
        let is_recorded = match segment.reads.get_mut(&key).and_then(VecDeque::pop_front) {
            Some(read) => {
                advance(&mut self.latest, &read);
                segment.served.insert(key);
                true
            }
            None if segment.rest.is_some() => {
                self.add_to_rest(key, &reply);
                false
            }
            // New code reads this more often than the old one.
            None => segment.served.contains(&key),
        };
        match is_recorded && !mutated(Mutant::ReplayReadsPresent) {
            true => self.latest[&key].clone(),
            false => reply,
        }
    }

    fn record(&mut self, key: u64, reply: &Bytes) {
        let room = MAX_RECORDED_READ_BYTES.checked_sub(self.pending_bytes + READ_BYTES);
        if let Some(room) = room.filter(|_| !self.left_out.contains(&key)) {
            self.pending_bytes += READ_BYTES;
            let last = self.latest.get(&key).map_or(&[][..], |last| last);
            let read = Read::new(key, last, reply);
            if read.middle.len() <= room {
                self.pending_bytes += read.middle.len();
                self.pending.reads.push(read);
                self.latest.insert(key, reply.clone());
                return;
            }
            // A replay would give a later reply to this read.
            self.left_out.insert(key);
        }
        self.add_to_rest(key, reply);
    }

    fn add_to_rest(&mut self, key: u64, reply: &[u8]) {
        let rest = self.pending.rest.get_or_insert(0);
        *rest = rest.wrapping_add(xxh3_64_with_seed(reply, key));
    }

    /// Passes the segments up to the last whose step or wait with this name `is_reached`.
    pub(crate) fn pass(
        &mut self,
        name: &str,
        is_reached: impl Fn(&Point) -> bool,
    ) -> Result<(), String> {
        let mut ends = self.ends.get(name).into_iter().flatten();
        match ends.rfind(|(_, point)| is_reached(point)) {
            Some(&(count, _)) if count > self.passed => self.pass_first(count - self.passed),
            _ => Ok(()),
        }
    }

    /// An explicit commit ends a segment only if reads have preceded it.
    pub(crate) fn pass_commit(&mut self) -> Result<(), String> {
        let first = self.replayed.front().filter(|it| it.ends_with_commit);
        match first.is_some_and(|it| !it.served.is_empty() || self.pending.rest.is_some()) {
            true => self.pass_first(1),
            false => Ok(()),
        }
    }

    fn pass_first(&mut self, count: usize) -> Result<(), String> {
        let is_equal = self.pending.rest.is_none() || self.pending.rest == self.replayed[0].rest;
        self.skip(count);
        if is_equal || mutated(Mutant::UnrecordedReadUnchecked) {
            return Ok(());
        }
        Err(format!(
            "the job reads more than {MAX_RECORDED_READ_BYTES} bytes between two steps, which cannot be replayed, and they have changed; \
             read them in a step that returns what the job needs, and raise the job's version"
        ))
    }

    fn skip(&mut self, count: usize) {
        for segment in self.replayed.drain(..count) {
            for read in segment.reads.values().flatten() {
                advance(&mut self.latest, read);
            }
        }
        (self.passed, self.pending.rest) = (self.passed + count, None);
    }

    /// Records what the job has read before this step or wait, or else before an explicit commit.
    pub(crate) fn end_segment(&mut self, end: Option<&Point>) {
        if self.pending_bytes > 0 {
            self.append_pending(end);
        }
    }

    /// All that follows this step or wait is new. Later attempts skip the same segments, because an empty one ends here.
    pub(crate) fn skip_all(&mut self, end: &Point) {
        if self.is_replaying() {
            self.skip(self.replayed.len());
            self.append_pending(Some(end));
        }
    }

    fn append_pending(&mut self, end: Option<&Point>) {
        let (end, pending) = (end.cloned(), std::mem::take(&mut self.pending));
        (self.pending_bytes, self.left_out) = (0, BTreeSet::new());
        self.append(&Segment { end, ..pending });
    }

    fn append(&mut self, segment: &Segment) {
        let row = postcard::to_stdvec(segment).expect("plain data always encodes");
        self.unstored.insert(self.rows, row.into());
        (self.rows, self.bytes) = (self.rows + 1, self.bytes + bytes_of(segment));
    }

    pub(crate) fn check_size(&self) -> Result<(), String> {
        match self.bytes <= MAX_RECORDED_JOB_BYTES {
            true => Ok(()),
            false => Err(format!(
                "what the job has read outside its steps exceeds {MAX_RECORDED_JOB_BYTES} bytes; \
                 read inside steps, or let an endless job start itself anew"
            )),
        }
    }
}

fn advance(latest: &mut BTreeMap<u64, Bytes>, read: &Read) {
    let last = latest.entry(read.key).or_default();
    *last = read.reply(last);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(name: &str) -> Point {
        Point {
            name: name.to_owned(),
            is_wait: false,
            uses: 0,
            commits: 0,
        }
    }

    fn next_attempt(reads: &Reads) -> Reads {
        let rows = reads.unstored().values();
        let records = rows.map(|row| postcard::from_bytes(row).unwrap());
        Reads::new(records.collect())
    }

    #[test]
    fn w23_an_added_or_removed_read_does_not_shift_the_others() {
        let mut first = Reads::default();
        for name in ["a", "b", "c"] {
            first.observe(1, format!("before {name}").into());
            first.end_segment(Some(&step(name)));
        }
        let mut replay = next_attempt(&first);
        for _ in 0..2 {
            assert_eq!(replay.observe(1, "now".into()), "before a");
        }
        assert_eq!(replay.observe(2, "now".into()), "now");
        replay.pass("b", |_| true).unwrap();
        assert_eq!(replay.observe(1, "now".into()), "before c");
        replay.pass("c", |_| true).unwrap();
        assert_eq!(replay.observe(1, "now".into()), "now");
    }

    #[test]
    fn w23_the_record_of_a_job_is_limited() {
        let mut reads = Reads::default();
        reads.observe(1, "value".into());
        reads.bytes = MAX_RECORDED_JOB_BYTES;
        assert!(reads.check_size().is_ok());
        reads.end_segment(None);
        assert!(reads.check_size().unwrap_err().contains("anew"));
    }
}
