//! A member's side of an update. The rows pass through the table's layers, so checkpoints make the progress durable.

use std::io;

use bytes::Bytes;
use funk::internal::extension_state::Received;
use funk::internal::lock;
use funk::limits::MAX_STATE_BYTES;
use funk::runtime::Environment;
use funk::wal::volume::Volume;

use super::{
    Group, Part, Replacement, Reply, Request, Rows, Work, digest_of, encode, size, take_rows,
};
use crate::mutants::{Mutant, mutated};
use crate::store::control::SHARD;
use crate::store::disk::Detail;
use crate::store::log::LogStore;
use crate::store::log::progress::Progress;
use crate::store::log::space::on_disk;
use crate::store::table::{Ending, Partial, keys};

/// The size of the member's own rows that are replaced at once.
const MERGE_BYTES: u64 = 256 << 10;

/// The update that this node is receiving.
pub(in crate::store::log) struct Session {
    id: u64,
    /// The number of the latest part.
    number: u64,
    /// The table's end. An entry that is applied meanwhile would set rows back that the sender takes for current.
    end: u64,
    /// Whether rows were left out for lack of room. The deletions of this update may make room for them in the next.
    has_gaps: bool,
}

/// Fails before a node without a data directory exhausts its memory.
fn check_fits_memory(volume: &Volume, bytes: u64) -> io::Result<()> {
    if volume.is_durable() || bytes <= MAX_STATE_BYTES as u64 {
        return Ok(());
    }
    let mib = bytes.div_ceil(1 << 20);
    Err(io::Error::other(format!(
        "the cluster has {mib} MiB of entities, which is too much for a node without a data directory (--data-dir)"
    )))
}

impl LogStore {
    pub(in crate::store::log) fn receive(&self, request: &[u8]) -> io::Result<Received> {
        let _only_writer = lock(&self.0.file_end);
        let mut session = lock(&self.0.session);
        let reply = match postcard::take_from_bytes(request) {
            Ok((Request::Begin { total_bytes }, [])) => {
                *session = None;
                self.begin(total_bytes, &mut session)?
            }
            Ok((Request::Continue(part), [])) if part.work.is_valid() => {
                let end = lock(&self.0.table).totals.end;
                let is_current = |own: &&mut Session| {
                    own.id == part.session
                        && own.number <= part.number
                        && end < part.end
                        && (own.end == end || mutated(Mutant::UpdateIgnoresEntries))
                };
                match session.as_mut().filter(is_current) {
                    Some(session) => self.handle(session, part)?,
                    None => Some(Reply::Declined),
                }
            }
            _ => return Ok(Received::Malformed),
        };
        Ok(reply.map_or(Received::NeedsCheckpoint, |reply| {
            Received::Reply(encode(&reply))
        }))
    }

    /// Returns `None` if a checkpoint must come first.
    fn begin(&self, total_bytes: u64, session: &mut Option<Session>) -> io::Result<Option<Reply>> {
        check_fits_memory(&self.volume(), total_bytes)?;
        let own = lock(&self.0.table).totals;
        if let Some(space) = self.measure_disk() {
            let needed =
                on_disk(total_bytes.saturating_sub(own.bytes)).saturating_add(space.floor());
            let freed = match self.keeps_freed_blocks() {
                true => 0,
                false => own.bytes.saturating_sub(total_bytes),
            };
            let room = self.room(space) + freed;
            if room < needed {
                self.0.receiving.report_lack_of_room(needed - room);
                return Ok(Some(Reply::Declined));
            }
        }
        // A table without a file is copied into snapshots, which must be exact.
        if self.database().is_none() {
            self.0.checkpoints.force();
            return Ok(None);
        }
        let id = Environment::current().next_seed();
        *session = Some(Session {
            id,
            number: 0,
            end: own.end,
            has_gaps: false,
        });
        Ok(Some(Reply::Begun(id)))
    }

    /// Returns `None` if a checkpoint must come first. Handling a part again does no harm.
    fn handle(&self, session: &mut Session, part: Part) -> io::Result<Option<Reply>> {
        session.number = part.number;
        let earlier = lock(&self.0.table).partial();
        let partial = Partial {
            exact_at: part.end.max(earlier.unwrap_or_default().exact_at),
            done_bytes: part.done_bytes.max(earlier.unwrap_or_default().done_bytes),
        };
        self.0.receiving.report(Progress {
            done: partial.done_bytes,
            total: part.total_bytes,
        });
        if !matches!(part.work, Work::Compare(..)) {
            if earlier.is_none() {
                self.volume().set_partial(true)?;
            }
            let mut table = lock(&self.0.table);
            table.set_partial(Some(partial));
            self.0.watchers.abandon();
        }
        match part.work {
            Work::Compare(start, groups) => self.compare(start, groups).map(Some),
            Work::Replace(replacements) => {
                for replacement in replacements {
                    if !self.replace(session, replacement)? {
                        return Ok(None);
                    }
                }
                // In a small store, too, a restart loses only a part of the progress.
                if lock(&self.0.table).changed_bytes() as u64 >= part.total_bytes / 8 {
                    self.volume().request_checkpoint();
                }
                Ok(Some(Reply::Stored))
            }
            Work::Finish(ending) if session.has_gaps || ending.totals.end != part.end => {
                Ok(Some(Reply::Declined))
            }
            Work::Finish(ending) => self.complete(&ending).map(Some),
        }
    }

    fn compare(&self, mut start: Bytes, groups: Vec<Group>) -> io::Result<Reply> {
        let view = lock(&self.0.table).view().with(Detail::Summary);
        let differs = |group: Group| {
            let range = std::mem::replace(&mut start, group.end.clone())..group.end;
            let own: Rows = view.read(&range, false, |found| {
                found.take(usize::from(group.rows) + 1).collect()
            })?;
            Ok(digest_of(&own) != group.digest)
        };
        groups
            .into_iter()
            .map(differs)
            .collect::<io::Result<_>>()
            .map(Reply::Compared)
    }

    /// Returns `false` if it has stopped for a checkpoint.
    fn replace(
        &self,
        session: &mut Session,
        Replacement { mut range, rows }: Replacement,
    ) -> io::Result<bool> {
        let mut rows = &rows[..];
        while !range.is_empty() {
            let table = lock(&self.0.table);
            if self.has_enough_changes(&table) {
                return Ok(false);
            }
            let view = table.view_of(&range);
            drop(table);
            let (mut old, rest) =
                view.read(&range, false, |found| take_rows(found, MERGE_BYTES))?;
            drop(view);
            range.start = rest.unwrap_or_else(|| range.end.clone());
            let mut new;
            (new, rows) = rows.split_at(rows.partition_point(|(key, _)| *key < range.start));
            let is_exhausted = self
                .volume()
                .known_space()
                .is_some_and(|space| self.room(space) < space.floor());
            if is_exhausted && size(new) > size(&old) {
                session.has_gaps = true;
                old.retain(|(key, _)| new.binary_search_by_key(&key, |(key, _)| key).is_err());
                new = &[];
            }
            let mut table = lock(&self.0.table);
            table.merge(old, new);
            self.publish(&table);
        }
        Ok(true)
    }

    fn complete(&self, ending: &Ending) -> io::Result<Reply> {
        let view = lock(&self.0.table).view();
        let control = view.read(&keys::rows_of(SHARD), false, |found| found.collect())?;
        let mut table = lock(&self.0.table);
        let Some(completed) = table.clone().completed(control, ending) else {
            tracing::warn!(
                "the received entities do not add up to the leader's; comparing them again"
            );
            return Ok(Reply::Declined);
        };
        *table = completed;
        self.publish(&table);
        self.0.receiving.finish();
        Ok(Reply::Stored)
    }
}
