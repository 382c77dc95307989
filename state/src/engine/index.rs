//! The rows of indexes that are committed with an entity (rules X1, X3 and X4 of `docs/internals/indexes.md`).

use std::collections::BTreeSet;

use bytes::Bytes;
use funk::ShardId;

use super::rows::Edits;
use super::{Hold, Reset, Shard};
use crate::format::head::{Head, Terms};
use crate::format::index::{Catalog, EXPLICIT, IndexId, LISTING, SHARD, STALE, SharedCatalog};
use crate::format::record::{Content, RecordKey, State};
use crate::mutants::{Mutant, mutated};
use crate::store::batch::{Change, Fence};

fn delivery(key: Bytes, value: Option<Bytes>) -> (ShardId, Change) {
    (SHARD, Change::new(key, value, None))
}

/// The value of an entity's row in the listing of its kind.
fn listed(content: &Content) -> Option<Bytes> {
    content.exists().then(|| content.row_value())
}

/// The keys of an entity's terms and marks.
fn rows(kind: &str, key: &[u8], content: &Content) -> BTreeSet<Bytes> {
    let mut rows = BTreeSet::new();
    for (name, own) in &content.head().indexes {
        let id = IndexId::new(kind, name);
        rows.extend((own.version == STALE).then(|| id.mark(key)));
        rows.extend(
            (own.failure.is_some() && !mutated(Mutant::SkippedEntityUnreported))
                .then(|| id.skipped(key)),
        );
        rows.extend(own.terms.iter().map(|term| id.row(term, key)));
    }
    rows
}

/// The rows of notes and of tickets that differ between two heads (rules W14, W15, W19 and E29).
fn note_deliveries(entity: &RecordKey, old: &Head, new: &Head) -> Vec<(ShardId, Change)> {
    let has_changed = old.kept != new.kept
        || old.left != new.left
        || old.tickets != new.tickets
        || old.unhandled != new.unhandled;
    let Some((kind, key)) = has_changed.then(|| entity.as_entity()).flatten() else {
        return Vec::new();
    };
    let [before, after] = [old, new].map(|head| {
        let mut rows = head.note_rows(kind, &key);
        rows.extend(head.ticket_rows(kind, &key));
        rows
    });
    let removed = before.keys().filter(|row| !after.contains_key(*row));
    let removed = removed.map(|row| delivery(row.clone(), None));
    let written = after.iter();
    let written = written.filter(|(row, value)| before.get(*row) != Some(value));
    let written = written.map(|(row, value)| delivery(row.clone(), Some(value.clone())));
    removed.chain(written).collect()
}

impl Catalog {
    /// What makes an entity conform: marks for the indexes whose terms it lacks, and `None` for terms that it must lose.
    fn corrections(&self, kind: &str, content: &Content) -> Vec<(String, Option<Terms>)> {
        let (stored, has_state) = (&content.head().indexes, content.state.is_some());
        let obsolete = stored.iter().filter(|(name, own)| {
            self.get(kind, name)
                .map_or(own.version != EXPLICIT, |declared| {
                    declared.is_dropped || !has_state
                })
        });
        let declared = self.kinds.get(kind).into_iter().flatten();
        let outdated = declared.filter(|(name, declared)| {
            let is_known = |own: &Terms| [declared.version, STALE].contains(&own.version);
            has_state
                && *name != LISTING
                && !declared.is_dropped
                && !stored.get(*name).is_some_and(is_known)
                && !mutated(Mutant::StaleIndexUnnoticed)
        });
        let mark = || Terms {
            version: STALE,
            ..Terms::default()
        };
        let removed = obsolete.map(|(name, _)| (name.clone(), None));
        let marked = outdated.map(|(name, _)| (name.clone(), Some(mark())));
        removed.chain(marked).collect()
    }

    /// Rule X1: the rows that differ between two contents of an entity.
    pub(super) fn deliveries(
        &self,
        entity: &RecordKey,
        old: &Content,
        new: &Content,
    ) -> Vec<(ShardId, Change)> {
        let is_listed_alike = listed(old) == listed(new);
        let mut deliveries = note_deliveries(entity, old.head(), new.head());
        if is_listed_alike && old.head().indexes == new.head().indexes {
            return deliveries;
        }
        let Some((kind, key)) = entity.as_entity() else {
            return deliveries;
        };
        if new.is_empty() && mutated(Mutant::IndexSurvivesDeletion) {
            return deliveries;
        }
        let listing = self.get(kind, LISTING).filter(|_| !is_listed_alike);
        if listing.is_some_and(|listing| !listing.is_dropped || !new.exists()) {
            let row = IndexId::new(kind, LISTING).row(&key, &key);
            deliveries.push(delivery(row, listed(new)));
        }
        let (before, after) = (rows(kind, &key, old), rows(kind, &key, new));
        if new.is_empty() || !mutated(Mutant::IndexKeepsOldTerm) {
            let removed = before.difference(&after);
            deliveries.extend(removed.map(|row| delivery(row.clone(), None)));
        }
        let written = after
            .into_iter()
            .filter(|row| !is_listed_alike || !before.contains(row));
        deliveries.extend(written.map(|row| delivery(row, listed(new))));
        deliveries
    }
}

impl Shard {
    /// What the shard's changes conform to.
    pub(crate) fn catalog(&self) -> &SharedCatalog {
        &self.catalog
    }

    /// Like [`claimed`](Self::claimed), with a catalog that was read after the store had accepted the claim (rule X3).
    pub(crate) fn claimed_with(&mut self, claim: Fence, catalog: &SharedCatalog) {
        if self.pending_claim() == Some(claim) {
            self.catalog = catalog.clone();
        }
        self.claimed(claim);
    }

    /// Fails if the shard was reset since the hold began. Unlike [`check`](Self::check), it takes any access.
    pub(crate) fn check_generation(&self, hold: &Hold) -> Result<(), Reset> {
        let is_same = hold.generation == self.outputs.generation;
        is_same.then_some(()).ok_or_else(Reset::default)
    }

    /// Follows a catalog that was read after the hold began, unless it has a newer one.
    pub(crate) fn adopt(&mut self, hold: &Hold, catalog: Catalog) -> Result<(), Reset> {
        self.check_generation(hold)?;
        if catalog.revision > self.catalog.revision {
            self.catalog = catalog.into();
        }
        Ok(())
    }

    /// Whether a pass may add a change without crowding out those of clients.
    pub(crate) fn has_spare_room(&self) -> bool {
        self.batches.has_spare_room()
    }

    /// Starts a wait until all changes that the shard has accepted are durable. `None` if they are.
    pub(crate) fn sync_accepted(&mut self, hold: &Hold) -> Result<Option<super::Ticket>, Reset> {
        self.check_generation(hold)?;
        let last = self.batches.last();
        Ok((!self.batches.is_durable(last)).then(|| self.sync_batch(last)))
    }

    /// Makes a transaction's content conform to the catalog (rule X4), and adds the changes of its rows to the edits (rule X1).
    pub(super) fn index(&self, lock: &Hold, new: &mut Content, edits: &mut Edits) {
        if (new.head.is_some() || !self.catalog.kinds.is_empty())
            && let Some((kind, _)) = lock.key.as_entity()
        {
            for (name, terms) in self.catalog.corrections(kind, new) {
                new.edit_head(|head| match terms {
                    Some(terms) => head.indexes.insert(name, terms),
                    None => head.indexes.remove(&name),
                });
            }
        }
        if let Some(slot) = self.slots.get(&lock.key) {
            new.note_changed_functions(&slot.record.content);
            edits.terms = self
                .catalog
                .deliveries(&lock.key, &slot.record.content, new);
            // A corrupt record seems empty, but may be listed.
            if slot.corrupt.is_some()
                && new.is_empty()
                && let Some((kind, key)) = lock.key.as_entity()
                && self.catalog.get(kind, LISTING).is_some()
            {
                let row = IndexId::new(kind, LISTING).row(&key, &key);
                edits.terms.push(delivery(row, None));
            }
            edits.bytes += edits
                .terms
                .iter()
                .map(|(_, row)| row.bytes())
                .sum::<usize>();
        }
    }

    /// A pass over an index reaches an entity. Returns whether it must be written under its lock to conform. A listing needs no lock,
    /// because its row follows from the accepted content, and is ordered with the entity's changes.
    ///
    /// Takes a hold of [`Access::Read`](super::Access::Read), and fails if the record was evicted since.
    pub(crate) fn visit(&mut self, hold: &Hold, id: &IndexId) -> Result<bool, Reset> {
        self.check_generation(hold)?;
        let slot = self.slots.get(&hold.key).filter(|slot| slot.is_loaded);
        let slot = slot.ok_or_else(Reset::default)?;
        let Some((kind, key)) = hold.key.as_entity().filter(|_| slot.corrupt.is_none()) else {
            return Ok(false);
        };
        let content = &slot.record.content;
        if !id.is_listing() {
            return Ok(!self.catalog.corrections(kind, content).is_empty());
        }
        let value = self.catalog.version(kind, LISTING).and(listed(content));
        self.append_with(Vec::new(), vec![delivery(id.row(&key, &key), value)]);
        Ok(false)
    }

    /// Whether a locked entity has a mark in this index. If not, the row of one is deleted: a corrupt record may have left it behind.
    pub(crate) fn confirm_mark(&mut self, lock: &Hold, id: &IndexId) -> Result<bool, Reset> {
        let own = self.held(lock)?.record.content.head().indexes.get(&id.name);
        let is_marked = own.is_some_and(|own| own.version == STALE);
        if !is_marked && let Some((_, key)) = lock.key.as_entity() {
            self.append_with(Vec::new(), vec![delivery(id.mark(&key), None)]);
        }
        Ok(is_marked)
    }

    /// Deletes the row of a ticket that a locked entity does not have. A corrupt record may have left it behind.
    pub(crate) fn delete_ticket_row(&mut self, lock: &Hold, row: Bytes) -> Result<(), Reset> {
        self.held(lock)?;
        self.append_with(Vec::new(), vec![delivery(row, None)]);
        Ok(())
    }

    /// Queues the record of the catalog or of a limit. It needs no capacity, so that a full store can drop an index, or pause a limit.
    pub(crate) fn store_state(&mut self, lock: &Hold, state: Option<State>) -> Result<(), Reset> {
        let slot = self.held(lock)?;
        slot.record.content.state = state;
        let changes = slot.changes(&lock.key);
        self.append(changes);
        Ok(())
    }
}
