//! The owner's side of an import with a revision (rule O8a).

use std::ops::Range;

use bytes::Bytes;
use funk::OwnedShard;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::Inspector;
use crate::engine::rows::Row;
use crate::format::head::Head;
use crate::format::index::EXPLICIT;
use crate::format::key_type::KeyType;
use crate::format::keys::{Owner, prefixed};
use crate::format::record::{Content, RecordKey};
use crate::mutants::{Mutant, mutated};
use crate::shell::records::reads::Layers;
use crate::shell::transaction::{Commit, Transaction};
use crate::store::Scan;
use crate::types::error::{Error, ErrorKind};
use crate::wire::repair::{EntityRepair, Repair, Revision};
use crate::wire::{Import, encode};

/// The messages that wait for an entity, under the lock of its inbox.
struct LockedMessages {
    inbox: Transaction,
    arrivals: Vec<Bytes>,
}

impl LockedMessages {
    fn hash(&self) -> u64 {
        let inbox = self.inbox.draft().content.messages();
        xxh3_64(&encode(&(inbox, &self.arrivals)))
    }
}

fn hash_record(content: &Content) -> u64 {
    let head = content.head();
    // A failing timer moves with each retry.
    let timers = content.timers.iter();
    let timers = timers.map(|(name, timer)| (name, (timer.failures == 0).then_some(timer.due_ms)));
    let terms = head.indexes.iter();
    let terms = terms.filter(|(_, own)| own.version == EXPLICIT);
    xxh3_64(&encode(&(
        &content.state,
        Vec::from_iter(timers),
        Vec::from_iter(terms),
        Vec::from_iter(head.jobs.keys()),
        (&head.maps, &head.logs, &head.repeats, head.expires_ms),
    )))
}

fn rows_of_maps(entity: &RecordKey, content: &Content) -> Vec<Range<Bytes>> {
    let (owner, maps) = (Owner::of(entity), content.head().maps.values());
    maps.map(|map| prefixed(owner.row(map.id, b""))).collect()
}

impl Inspector {
    /// It does not lock the entity. After a concurrent change the result matches no state, so an import is refused.
    pub(super) async fn revision(
        &self,
        owned: OwnedShard,
        entity: &RecordKey,
        has_rows: bool,
    ) -> Result<Revision, Error> {
        let content = self.records.snapshot(owned, entity).await?;
        let (maps, mut rows) = (rows_of_maps(entity, &content), None);
        if has_rows {
            rows = Some(self.hash_rows(owned, maps, Layers::default()).await?);
        }
        Ok(Revision {
            record: hash_record(&content),
            messages: self.lock_messages(owned, entity).await?.hash(),
            rows,
        })
    }

    /// Returns whether the entity had the expected revision. If not, nothing has changed.
    pub(super) async fn repair(
        &self,
        owned: OwnedShard,
        entity: &RecordKey,
        repair: Repair,
    ) -> Result<bool, Error> {
        let (records, expected) = (&*self.records, repair.expected);
        let mut transaction = Transaction::open(records, owned, entity, None).await?;
        let content = &transaction.draft().content;
        let mut is_current = hash_record(content) == expected.record;
        if let Some(rows) = expected.rows.filter(|_| is_current) {
            let (maps, layers) = (
                rows_of_maps(entity, content),
                Layers::under(&transaction.held),
            );
            is_current = self.hash_rows(owned, maps, layers).await? == rows;
        }
        let mut replaced = None;
        if let Some(messages) = repair.messages {
            self.gateway.check_rows()?;
            let locked = self.lock_messages(owned, entity).await?;
            is_current &= locked.hash() == expected.messages;
            replaced = Some((locked, messages));
        }
        if !is_current && !mutated(Mutant::ImportIgnoresRevision) {
            return Ok(false);
        }
        if let Some(changes) = repair.entity {
            self.draft_repair(&mut transaction, entity, changes).await?;
        }
        let Some((
            LockedMessages {
                mut inbox,
                arrivals,
            },
            messages,
        )) = replaced
        else {
            transaction.commit(records, Commit::default()).await?;
            return Ok(true);
        };
        // First, because no message is handled while the entity is locked.
        inbox.replace(Content::default());
        for key in arrivals {
            inbox.draft_mut().changes.edits.set(key, None)?;
        }
        self.draft_messages(&mut inbox, owned, entity, messages)?;
        inbox.commit(records, Commit::verbatim()).await?;
        match transaction.commit(records, Commit::default()).await {
            // To the caller, this kind means that nothing was written.
            Err(error) if error.kind() == ErrorKind::TooLarge => Err(Error::invalid(format!(
                "the messages were replaced, but not their entity: {error}"
            ))),
            committed => committed.map(|()| true),
        }
    }

    async fn draft_repair(
        &self,
        transaction: &mut Transaction,
        entity: &RecordKey,
        changes: EntityRepair,
    ) -> Result<(), Error> {
        let head = Head::decode(&changes.head).map_err(Error::invalid)?;
        if head.has_sections() {
            self.gateway.check_rows()?;
        }
        // What a removed kind has left behind can be deleted.
        if !changes.content.is_empty() || head != Head::default() {
            let kind = self
                .kinds
                .by_name(entity.entity_kind().unwrap_or_default())?;
            (kind.check)(entity, &changes.content)?;
        }
        let line = Import::Entity(changes.content, head);
        self.draft_line(transaction, entity, line).await?;
        for part in changes.parts {
            if matches!(part, Import::Entity(..) | Import::Messages(_)) {
                return Err(Error::invalid("the parts of a repair are maps and logs"));
            }
            if self.takes(&part, &transaction.draft().content)? {
                self.draft_line(transaction, entity, part).await?;
            }
        }
        let mut writer = transaction.draft_mut().writer(&self.records);
        for (map, item) in changes.removed {
            writer.put(&map, &item, None);
        }
        transaction.draft().changes.check()
    }

    async fn lock_messages(
        &self,
        owned: OwnedShard,
        entity: &RecordKey,
    ) -> Result<LockedMessages, Error> {
        let inbox = entity.part(KeyType::Inbox, b"");
        let inbox = Transaction::open(&self.records, owned, &inbox, None).await?;
        let mut arrivals = Vec::new();
        if self.gateway.store.has_rows() {
            self.records.barrier().await?;
            let range = prefixed(entity.part(KeyType::Arrival, b"").0);
            let scan = Scan::new(owned.shard, range, usize::MAX).keys_only();
            let layers = Layers::under(&inbox.held);
            self.visit_rows(owned, scan, layers, |(key, _)| arrivals.push(key))
                .await?;
        }
        Ok(LockedMessages { inbox, arrivals })
    }

    async fn hash_rows(
        &self,
        owned: OwnedShard,
        ranges: Vec<Range<Bytes>>,
        layers: Layers<'_>,
    ) -> Result<u64, Error> {
        let mut hash = 0;
        for range in ranges {
            let scan = Scan::new(owned.shard, range, usize::MAX);
            let add = |(key, value): Row| {
                hash = xxh3_64_with_seed(&value, xxh3_64_with_seed(&key, hash));
            };
            self.visit_rows(owned, scan, layers, add).await?;
        }
        Ok(hash)
    }

    async fn visit_rows(
        &self,
        owned: OwnedShard,
        mut scan: Scan,
        layers: Layers<'_>,
        mut visit: impl FnMut(Row),
    ) -> Result<(), Error> {
        while !scan.range.is_empty() {
            let rows = self.records.read_step(owned, &mut scan, layers).await?;
            rows.into_iter().for_each(&mut visit);
        }
        Ok(())
    }
}
