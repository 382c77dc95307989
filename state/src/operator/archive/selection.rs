//! Many entities at one moment, and how they differ from those of a cluster: rule A10.

use std::collections::BTreeSet;
use std::io::{self, Read, Seek, Write};
use std::ops::ControlFlow;

use bytes::Bytes;
use funk::ShardId;
use funk::runtime::Environment;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::entity::Tracker;
use super::merge::{MAX_SORT_BYTES, Sorted, Sorter};
use super::{Archive, ArchiveError, Moment, Result};
use crate::api::client::EntityClient;
use crate::format::key_type::KeyType;
use crate::format::keys::{Owner, ROW_PREFIX_BYTES};
use crate::format::record::{Content, RecordKey};
use crate::mutants::{Mutant, mutated};
use crate::operator::backup::Progress;
use crate::operator::export::Exported;
use crate::store::Change;
use crate::store::control::Row;
use crate::types::error::{Error, ErrorKind};
use crate::types::feed::FeedError;
use crate::types::ids::CollectionId;

/// How many shards are listed at once, and how many entities are compared at once.
const REQUESTS_IN_FLIGHT: usize = 32;
/// Fewer entities are compared at once if their rows exceed this.
const MAX_BATCH_BYTES: usize = 8 << 20;

/// The bytes that stand for an entity in the keys of its rows.
type OwnerBytes = [u8; ROW_PREFIX_BYTES - 1 - size_of::<u64>()];

/// Which entities to take from an archive.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Selection {
    /// All of them.
    All,
    /// All of one kind.
    Kind(String),
    /// These keys of one kind.
    Keys(String, BTreeSet<Bytes>),
}

impl Selection {
    fn has(&self, entity: &RecordKey) -> bool {
        entity.as_entity().is_some_and(|(kind, key)| match self {
            Self::All => true,
            Self::Kind(wanted) => wanted == kind,
            Self::Keys(wanted, keys) => wanted == kind && keys.contains(&key),
        })
    }
}

/// What happens to an entity if it is put back as it was at a moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Effect {
    /// It is different now.
    Changes,
    /// It existed then, and does not now.
    Appears,
    /// It exists now, and did not then.
    Disappears,
    /// It is the same now.
    Unchanged,
    /// It existed neither then nor now.
    Absent,
    /// Its expiry has passed since, so it would vanish at once.
    Expires,
}

/// The entities that [`Archive::select`] has read. They are in its temporary file.
pub struct Selected<F> {
    selection: Selection,
    time_ms: u64,
    /// The key of each row follows its [`OwnerBytes`].
    rows: Sorted<F>,
    /// The first row of the next entity.
    next: Option<Row>,
}

/// An entity as the lines of an export. The first is empty if the entity did not exist.
struct Archived {
    key: RecordKey,
    lines: Vec<Exported>,
    bytes: usize,
}

fn owner_in(row_key: &[u8]) -> Option<OwnerBytes> {
    row_key.get(1..)?.first_chunk().copied()
}

/// Sorts the rows of the selected entities by entity.
struct Collector<'a, F> {
    selection: &'a Selection,
    /// The selected entities whose records have been seen.
    owners: BTreeSet<OwnerBytes>,
    sorter: Sorter<F>,
}

impl<F: Read + Write + Seek> Collector<'_, F> {
    /// Takes a part of a base, or a commit.
    fn add(&mut self, rows: Vec<Row>) -> io::Result<()> {
        let is_row = |(_, change): &Row| KeyType::of(&change.key) == Some(KeyType::Row);
        // A commit may have an entity's first rows before its first record.
        let (rows, records): (Vec<_>, Vec<_>) = rows.into_iter().partition(is_row);
        for row in records {
            let entity = RecordKey(row.1.key.clone()).unit();
            if self.selection.has(&entity) {
                let owner = owner_in(&Owner::of(&entity).row(CollectionId(0), b""));
                let owner = owner.expect("the key of a row has its owner");
                self.owners.insert(owner);
                self.push(owner, row)?;
            }
        }
        for row in rows {
            if let Some(owner) = owner_in(&row.1.key).filter(|owner| self.owners.contains(owner)) {
                self.push(owner, row)?;
            }
        }
        Ok(())
    }

    fn push(&mut self, owner: OwnerBytes, (shard, change): Row) -> io::Result<()> {
        let key = [&owner[..], &change.key].concat().into();
        self.sorter.push((shard, Change { key, ..change }))
    }
}

impl Archive {
    /// Reads entities as they were at a moment. It reads each object once, and keeps about 50 bytes for each entity in memory.
    ///
    /// `temporary` is an empty file, which takes these entities and their changes since the base. It is used on the calling thread.
    ///
    /// # Errors
    ///
    /// If an object is damaged, the bucket is unavailable, or the file cannot be written.
    pub async fn select<F: Read + Write + Seek>(
        &self,
        moment: &Moment,
        selection: Selection,
        temporary: F,
        mut progress: impl FnMut(Progress),
    ) -> Result<Selected<F>> {
        let indexes = match &selection {
            Selection::Keys(kind, keys) => {
                let mut indexes = BTreeSet::new();
                for key in keys {
                    RecordKey::checked(kind, key)?;
                    indexes.extend(moment.manifest.parts_with(key));
                }
                Vec::from_iter(indexes)
            }
            _ => Vec::from_iter(0..moment.manifest.parts.len()),
        };
        self.check_parts(moment.base, indexes.iter().copied())
            .await?;
        let mut collector = Collector {
            selection: &selection,
            owners: BTreeSet::new(),
            sorter: Sorter::new(temporary, MAX_SORT_BYTES),
        };
        let (total, mut done) = (Some(indexes.len() as u64), 0);
        let mut parts = self.parts(moment.base, indexes.into_iter());
        while let Some(rows) = parts.try_next().await? {
            collector.add(rows)?;
            done += 1;
            let phase = "parts of the base read";
            progress(Progress { phase, done, total });
        }
        self.replay(moment, &mut progress, |_, rows| {
            collector.add(rows)?;
            Ok(ControlFlow::Continue(()))
        })
        .await?;
        let mut rows = collector.sorter.finish()?;
        Ok(Selected {
            selection,
            time_ms: moment.time_ms,
            next: rows.next_until(None)?,
            rows,
        })
    }
}

fn of_cluster(error: Error) -> ArchiveError {
    FeedError::Cluster(error).into()
}

fn json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("text and numbers always encode")
}

/// Each row of a line, with the name of its collection. The result does not depend on where lines end.
fn rows_of(line: &Exported) -> impl Iterator<Item = String> {
    let parts = line.part.iter();
    parts.flat_map(|part| {
        part.rows
            .iter()
            .map(|row| json(&(&part.map, &part.log, row)))
    })
}

impl Archived {
    /// `may_exist` is false if the cluster is known to lack the entity.
    async fn effect(&self, client: &EntityClient, may_exist: bool) -> Result<Effect, Error> {
        let (kind, key) = self.key.as_entity().unwrap_or_default();
        let now_ms = Environment::current().wall_nanos() / 1_000_000;
        if self.lines[0].expires.is_some_and(|at| at <= now_ms) {
            return Ok(Effect::Expires);
        }
        let present = match may_exist {
            true => client.content(kind, &key).await,
            false => Ok(Content::default()),
        };
        let present = match present {
            // A record that cannot be read exists, and equals none.
            Err(error) if error.kind() == ErrorKind::Unreadable => None,
            present => Some(present?),
        };
        let exists = present.as_ref().is_none_or(|content| !content.is_empty());
        Ok(match (!self.lines[0].is_empty(), exists, present) {
            (false, false, _) => Effect::Absent,
            (false, true, _) => Effect::Disappears,
            (true, false, _) => Effect::Appears,
            (_, _, Some(content)) if self.equals(client, &content).await? => Effect::Unchanged,
            _ => Effect::Changes,
        })
    }

    async fn equals(&self, client: &EntityClient, content: &Content) -> Result<bool, Error> {
        let (kind, key) = self.key.as_entity().unwrap_or_default();
        let present = Exported {
            messages: self.lines[0].messages,
            ..Exported::new(kind, &key, Ok(content.clone()))
        };
        if json(&present) != json(&self.lines[0]) {
            return Ok(false);
        }
        if mutated(Mutant::SelectionIgnoresRows) {
            return Ok(true);
        }
        let mut archived = self.lines.iter().flat_map(rows_of);
        let mut lines = client.collections(self.key.clone(), content).boxed();
        while let Some(line) = lines.try_next().await? {
            if !rows_of(&line).all(|row| archived.next() == Some(row)) {
                return Ok(false);
            }
        }
        Ok(archived.next().is_none())
    }
}

impl<F: Read + Seek> Selected<F> {
    /// The next entity that existed at the moment.
    fn next_entity(&mut self) -> Result<Option<Archived>> {
        const OWNER_BYTES: usize = size_of::<OwnerBytes>();
        while let Some(first) = self.next.as_ref().map(|(_, change)| change.key.clone()) {
            // An entity's record precedes its other rows.
            let key = RecordKey(first.slice(OWNER_BYTES..));
            let mut tracker = key.as_entity().map(|_| Tracker::new(key.clone(), false));
            let is_own = |(_, change): &mut Row| change.key.starts_with(&first[..OWNER_BYTES]);
            let mut bytes = 0;
            while let Some((shard, change)) = self.next.take_if(is_own) {
                self.next = self.rows.next_until(None)?;
                bytes += change.bytes();
                if let Some(tracker) = &mut tracker {
                    let key = change.key.slice(OWNER_BYTES..);
                    tracker.apply(vec![(shard, Change { key, ..change })])?;
                }
            }
            let lines = tracker.map(|tracker| tracker.lines(self.time_ms));
            if let Some(lines) = lines.filter(|lines| !lines[0].is_empty()) {
                return Ok(Some(Archived { key, lines, bytes }));
            }
        }
        Ok(None)
    }

    fn absent(&self, key: RecordKey) -> Archived {
        let lines = Tracker::new(key.clone(), false).lines(self.time_ms);
        let bytes = 0;
        Archived { key, lines, bytes }
    }

    /// The selected entities that the cluster may have.
    async fn candidates(
        &self,
        client: &EntityClient,
        shards: u32,
        progress: &mut impl FnMut(Progress),
    ) -> Result<BTreeSet<RecordKey>, Error> {
        let kind = match &self.selection {
            Selection::All => None,
            Selection::Kind(kind) => Some(&**kind),
            Selection::Keys(kind, keys) => {
                return keys
                    .iter()
                    .map(|key| RecordKey::entity(kind, key))
                    .collect();
            }
        };
        let lists = (0..shards).map(|shard| client.list_keys(ShardId(shard), kind).boxed());
        let mut lines = stream::iter(lists).flatten_unordered(REQUESTS_IN_FLIGHT);
        let mut keys = BTreeSet::new();
        while let Some(line) = lines.try_next().await? {
            keys.insert(line.record_key()?);
            progress(Progress {
                phase: "present keys listed",
                done: keys.len() as u64,
                total: None,
            });
        }
        Ok(keys)
    }

    /// Compares the entities with those of a cluster of so many shards, and changes nothing. The cluster's keys are kept in memory.
    ///
    /// `visit` gets each entity that existed then or exists now, and each key that the selection names. The lines are those of
    /// [`Archive::entity`], so [importing](crate::EntityClient::import_file) them has the effect.
    ///
    /// # Errors
    ///
    /// If the cluster is unavailable, an entity has more than 1 GiB, or `visit` fails.
    pub async fn compare(
        mut self,
        client: &EntityClient,
        shards: u32,
        mut progress: impl FnMut(Progress),
        mut visit: impl FnMut(Effect, &[Exported]) -> io::Result<()>,
    ) -> Result<()> {
        let candidates = self.candidates(client, shards, &mut progress).await;
        let (mut candidates, mut done) = (candidates.map_err(of_cluster)?, 0);
        loop {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            while batch.len() < REQUESTS_IN_FLIGHT && bytes < MAX_BATCH_BYTES {
                if let Some(entity) = self.next_entity()? {
                    bytes += entity.bytes;
                    let may_exist = candidates.remove(&entity.key);
                    batch.push((entity, may_exist));
                } else if let Some(key) = candidates.pop_first() {
                    batch.push((self.absent(key), true));
                } else {
                    break;
                }
            }
            if batch.is_empty() {
                return Ok(());
            }
            let effects = batch
                .iter()
                .map(|(entity, may_exist)| entity.effect(client, *may_exist));
            let effects = try_join_all(effects).await.map_err(of_cluster)?;
            for ((entity, _), effect) in batch.iter().zip(effects) {
                visit(effect, &entity.lines)?;
            }
            done += batch.len() as u64;
            let (phase, total) = ("entities compared", None);
            progress(Progress { phase, done, total });
        }
    }
}
