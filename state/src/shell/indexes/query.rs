//! Answers queries from the store, on any node (rule X2).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use funk::OwnedShard;
use funk::internal::lock;

use super::Indexes;
use crate::format::index::{CATALOG_KEY, Catalog, EXPLICIT, IndexId, SHARD, STALE};
use crate::format::key_type::KeyType;
use crate::format::keys::{prefixed, successor};
use crate::format::record::{Content, Record, RecordKey};
use crate::mutants::{Mutant, mutated};
use crate::shell::gateway::{catalog_of, each, one_row};
use crate::shell::node::counters::Count;
use crate::shell::records::locking::Held;
use crate::store::{Pending, Scan, control};
use crate::types::error::{Error, ErrorKind};
use crate::types::index_status::{IndexState, IndexStatus, SkippedEntity};
use crate::types::limits::{MAX_DECLARED_INDEXES, MAX_PAGE_KEYS, MAX_READ_BYTES};
use crate::wire::index::{Answer, Find};

/// So many of the largest records fit in memory easily.
pub(super) const RECORDS_PER_LOAD: usize = 64;
const MAX_COUNTED_MARKS: usize = 1_000;
const MAX_TURN_WAIT: Duration = Duration::from_secs(2);
const SEE_STATUS: &str = "retry later, and see `funk state indexes`";

fn stale(id: &IndexId) -> String {
    format!(
        "{id} is incomplete: the program has yet to derive the terms of some entities; {SEE_STATUS}"
    )
}

impl Indexes {
    pub(super) async fn find(&self, owned: OwnedShard, find: &Find) -> Result<Answer, Error> {
        find.id.check()?;
        self.kinds.by_name(&find.id.kind)?;
        let claimed = self.records.await_claim(owned).await?;
        self.records.barrier().await?;
        let answer = self.read_page(find, None).await?;
        // A restore has begun meanwhile, if the shard was reset (rule O6).
        claimed
            .step(|shard, hold| shard.check_generation(hold))
            .map_err(|_| self.custody.unavailable())?;
        let count = match answer {
            Answer::Page { .. } => {
                self.want_audit(&find.id);
                Count::Query
            }
            Answer::Incomplete(_) => Count::IncompleteQuery,
        };
        self.node.counters().count(count);
        Ok(answer)
    }

    fn want_audit(&self, id: &IndexId) {
        if !id.is_listing() && lock(&self.queried).insert(id.clone()) {
            self.has_audits.notify_one();
        }
    }

    /// Sends a query's request to the store when it is its turn. The wait does not count against the store's health.
    pub(super) async fn read_in_turn<'a, T>(
        &'a self,
        results: usize,
        request: impl FnOnce() -> Pending<'a, Vec<T>>,
    ) -> Result<Vec<T>, Error> {
        let node = &self.node;
        let turn = node
            .environment()
            .timeout(MAX_TURN_WAIT, self.reads.acquire());
        let _turn = turn.await.ok_or_else(|| {
            Error::new(
                ErrorKind::Overloaded,
                "too many queries wait for the store; retry later",
            )
        })?;
        let read = self.gateway.request(each(results, request())).await;
        read.map_err(|_| self.custody.unavailable())
    }

    /// `orphan` is the row of a skipped entity that no record has confirmed.
    async fn read_page(&self, find: &Find, orphan: Option<Bytes>) -> Result<Answer, Error> {
        let (all, limit) = (find.id.terms(), find.limit.clamp(1, MAX_PAGE_KEYS));
        let range = all.start.max(find.range.start.clone())..all.end.min(find.range.end.clone());
        let page = Scan {
            is_reverse: find.is_reverse,
            max_bytes: MAX_READ_BYTES,
            // One more tells whether another page follows.
            ..Scan::new(SHARD, range, limit + 1)
        };
        let mut scans = vec![
            one_row(SHARD, CATALOG_KEY.0),
            Scan::new(SHARD, find.id.marks(), 1),
        ];
        let skipped = find.id.all_skipped().map(|all| Scan::new(SHARD, all, 1));
        let has_skipped_scan = skipped.is_some();
        scans.extend(skipped);
        scans.extend((!page.range.is_empty()).then_some(page));
        // Rule O1: a database that was replaced would seem to have no entities.
        scans.extend(
            self.gateway
                .needs_tenancy()
                .then(|| one_row(control::SHARD, control::KEY)),
        );
        // One request sees one point in time.
        let mut scanned = self
            .read_in_turn(scans.len(), || self.gateway.store.scan(&scans))
            .await?;
        if self.gateway.needs_tenancy() {
            let identity = scanned.pop().and_then(|mut found| found.rows.pop());
            if !self
                .custody
                .is_checked_store(identity.map(|(_, value)| value))
            {
                return Err(self.custody.unavailable());
            }
        }
        let incomplete = self.check_built(find, &catalog_of(&scanned[0])?).await?;
        let incomplete = incomplete.or_else(|| scanned[1].rows.first().map(|_| stale(&find.id)));
        if let Some(reason) = incomplete.filter(|_| !mutated(Mutant::IncompleteIndexAnswers)) {
            return Ok(Answer::Incomplete(reason));
        }
        let skipped = has_skipped_scan.then(|| scanned.remove(2).rows.pop());
        let skipped = skipped.flatten().map(|(row, _)| row);
        if skipped.is_some() && skipped != orphan && !mutated(Mutant::PartialIndexAnswers) {
            // The page is read again, because the entity may have got its terms meanwhile.
            if orphan.is_none() && self.skipped_entities(&find.id, b"", 1).await?.is_empty() {
                return Box::pin(self.read_page(find, skipped)).await;
            }
            return Ok(Answer::Incomplete(format!(
                "{} is incomplete: it leaves out entities; `funk state indexes --skipped` lists them, and says why",
                find.id
            )));
        }
        let rows = scanned.get(2).map_or(&[][..], |page| &page.rows);
        self.complete_page(find, &rows[..rows.len().min(limit)], rows.len() > limit)
            .await
    }

    /// Why the catalog does not let the index answer yet. Declares it if it is new.
    async fn check_built(&self, find: &Find, catalog: &Catalog) -> Result<Option<String>, Error> {
        let id = &find.id;
        let (stored, own) = (
            catalog.version(&id.kind, &id.name),
            self.kinds.index_version(id),
        );
        if let Some(version) = find.version.filter(|_| self.kinds.is_proxy) {
            self.declarations.note_use(id, version);
        }
        let wanted = find.version.or(stored).or(own);
        if let Some(newer) = stored.filter(|_| stored > wanted)
            && self.revert_if_unused(id, newer).await == wanted
        {
            return Ok(Some(format!("{id} is being built; {SEE_STATUS}")));
        }
        let Some(wanted) = wanted.filter(|wanted| stored == Some(*wanted)) else {
            return match wanted {
                Some(wanted) if stored > Some(wanted) => Err(Error::new(
                    ErrorKind::Unavailable,
                    format!(
                        "{id} has a newer version than {wanted}; complete the rollout, or roll it back"
                    ),
                )),
                Some(wanted) if self.kinds.is_proxy || own == Some(wanted) => {
                    self.declarations.declare(id, wanted).await?;
                    Ok(Some(format!("{id} is being built; {SEE_STATUS}")))
                }
                None if catalog.get(&id.kind, &id.name).is_some() => {
                    Err(Error::invalid(format!("{id} has been dropped")))
                }
                None if self.kinds.is_proxy => Ok(None),
                _ => Err(Error::invalid(format!(
                    "this program does not declare {id}, or not that version; add it with `Kind::index`"
                ))),
            };
        };
        let pass = catalog
            .get(&id.kind, &id.name)
            .and_then(|own| own.pass.as_ref());
        Ok(pass.map(|pass| {
            let shards = pass.shard;
            format!("{id} is being built in version {wanted}, and {shards} shards are done; {SEE_STATUS}")
        }))
    }

    /// Adds the values, and leaves out the entities that have expired. Other rows need no record.
    async fn complete_page(
        &self,
        find: &Find,
        found: &[(Bytes, Bytes)],
        has_more: bool,
    ) -> Result<Answer, Error> {
        let (id, mut rows, mut bytes) = (&find.id, Vec::<(Bytes, Option<Bytes>)>::new(), 0);
        let corrupt = || Error::new(ErrorKind::Unreadable, format!("a row of {id} is corrupt"));
        let needs_record = |value: &Bytes| find.has_values || !value.is_empty();
        for chunk in found.chunks(RECORDS_PER_LOAD) {
            let (mut terms, mut entities) = (Vec::new(), Vec::new());
            for (row, _) in chunk.iter().filter(|(_, value)| needs_record(value)) {
                let (term, key) = id.parse(row).ok_or_else(corrupt)?;
                terms.push((term, key.clone()));
                entities.push(RecordKey::entity(&id.kind, &key)?);
            }
            let contents = self.load_contents(&entities).await?;
            let mut loaded = terms.iter().zip(&entities).zip(contents);
            for (row, value) in chunk {
                if bytes >= MAX_READ_BYTES {
                    let last = rows.last().map(|(row, _)| row.clone());
                    return Ok(Answer::Page { rows, last });
                }
                let mut state = None;
                if needs_record(value) {
                    let (((term, key), entity), content) =
                        loaded.next().expect("each has been loaded");
                    let own = content.head().indexes.get(&id.name);
                    if own.is_some_and(|own| own.version == STALE) {
                        return Ok(Answer::Incomplete(stale(id)));
                    }
                    let has_term =
                        id.is_listing() || own.is_some_and(|own| own.terms.contains(term));
                    let is_expired = content.is_expired(self.node.now_ms())
                        && !mutated(Mutant::QueryFindsExpired);
                    let is_in_range = |term: &Bytes| find.range.contains(&id.row(term, key));
                    // A value must not contradict the term by which it was found. And the row may be that of an entity that had
                    // expired, and was created anew since the scan.
                    let is_match = has_term
                        || (!find.has_values
                            && own.is_some_and(|own| own.terms.iter().any(is_in_range)));
                    if content.is_empty() || is_expired || !is_match {
                        continue;
                    }
                    let stored = content.state.filter(|_| find.has_values);
                    let current = stored.map(|stored| self.kinds.current_value(entity, stored));
                    state = current.transpose()?;
                }
                bytes += row.len() + state.as_ref().map_or(0, Bytes::len);
                rows.push((row.clone(), state));
            }
        }
        let last = found
            .last()
            .filter(|_| has_more)
            .map(|(row, _)| row.clone());
        Ok(Answer::Page { rows, last })
    }

    /// The durable contents of entities of any shards.
    async fn load_contents(&self, entities: &[RecordKey]) -> Result<Vec<Content>, Error> {
        if entities.is_empty() {
            return Ok(Vec::new());
        }
        let cluster = self.node.cluster()?;
        let mut keys = Vec::new();
        for entity in entities {
            let shard = entity.routing_key().and_then(|key| cluster.shard_of(&key));
            let shard = shard.ok_or_else(Error::moving)?;
            keys.extend([
                (shard, entity.0.clone()),
                (shard, entity.part(KeyType::Rest, b"").0),
            ]);
        }
        let values = self
            .read_in_turn(keys.len(), || self.gateway.store.load(&keys))
            .await?;
        let decode = |(entity, halves): (&RecordKey, &[Option<Bytes>])| {
            let [Some(value), rest] = halves else {
                return Ok(Content::default());
            };
            let record = match Record::decode_split(value) {
                Some(state) => Record::join(state, rest.as_deref().unwrap_or_default()),
                None => Record::decode(value),
            };
            record.map(|record| record.content).map_err(|reason| {
                Error::new(
                    ErrorKind::Unreadable,
                    format!("{entity} cannot be read: {reason}"),
                )
            })
        };
        entities.iter().zip(values.chunks(2)).map(decode).collect()
    }

    /// On the catalog's owner: whether the index is not in the catalog, and has terms that were set one by one.
    pub(super) async fn has_explicit_terms(
        &self,
        owned: OwnedShard,
        id: &IndexId,
    ) -> Result<bool, Error> {
        id.check()?;
        let is_known =
            |catalog: &mut Catalog, _: &Held| Ok(catalog.get(&id.kind, &id.name).is_some());
        if id.is_listing() || self.amend_catalog(owned, is_known).await? {
            return Ok(false);
        }
        self.records.barrier().await?;
        let first = Scan::new(SHARD, id.starting_with(b""), RECORDS_PER_LOAD);
        let rows = self.records.scan_unfenced(&first).await?.rows;
        let keys = rows.iter().filter_map(|(row, _)| id.parse(row));
        let entities = keys.map(|(_, key)| RecordKey::entity(&id.kind, &key));
        let entities = entities.collect::<Result<Vec<_>, _>>()?;
        // The records decide, because a corrupt one may have left rows behind.
        let contents = self.load_contents(&entities).await?;
        let mut terms = contents
            .iter()
            .filter_map(|content| content.head().indexes.get(&id.name));
        Ok(terms.any(|own| own.version == EXPLICIT))
    }

    /// The first entities from this key on that an index leaves out (rule X5).
    pub(super) async fn skipped_entities(
        &self,
        id: &IndexId,
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<SkippedEntity>, Error> {
        let all = prefixed(id.skipped(b""));
        let mut scan = Scan::new(SHARD, id.skipped(from)..all.end, limit);
        let mut skipped = Vec::new();
        while skipped.is_empty() && !id.is_listing() {
            let rows = self.records.scan_unfenced(&scan).await?.rows;
            let Some((last, _)) = rows.last() else { break };
            scan.range.start = successor(last);
            let keys = Vec::from_iter(rows.iter().map(|(row, _)| row.slice(all.start.len()..)));
            let entities: Result<Vec<_>, _> = keys
                .iter()
                .map(|key| RecordKey::entity(&id.kind, key))
                .collect();
            let contents = self.load_contents(&entities?).await?;
            // The records decide, because a corrupt one may have left its row behind.
            for (key, content) in keys.into_iter().zip(contents) {
                let reason = content
                    .head()
                    .indexes
                    .get(&id.name)
                    .and_then(|own| own.failure.clone());
                skipped.extend(reason.map(|reason| SkippedEntity { key, reason }));
            }
        }
        Ok(skipped)
    }

    pub(super) async fn describe_skipped(&self, id: &IndexId) -> Result<Option<String>, Error> {
        let Some(SkippedEntity { key, reason }) = self.skipped_entities(id, b"", 1).await?.pop()
        else {
            return Ok(None);
        };
        let entity = RecordKey::entity(&id.kind, &key)?;
        Ok(Some(format!(
            "leaves out entities, and `funk state indexes --skipped` lists them; {entity}: {reason}"
        )))
    }

    /// On the catalog's owner, which knows the errors.
    pub(super) async fn index_statuses(
        &self,
        owned: OwnedShard,
    ) -> Result<Vec<IndexStatus>, Error> {
        let catalog = self
            .amend_catalog(owned, |catalog, _| Ok(catalog.clone()))
            .await?;
        self.records.barrier().await?;
        let mut found: BTreeMap<_, _> = catalog.iter().map(|(id, own)| (id, Some(own))).collect();
        // The catalog lacks the indexes whose terms are set one by one, so skip from one to the next.
        let mut rest = prefixed(Bytes::from_static(&[KeyType::Term as u8]));
        while found.len() < 2 * MAX_DECLARED_INDEXES {
            let first = self
                .records
                .scan_unfenced(&Scan::new(SHARD, rest.clone(), 1))
                .await?;
            let Some((id, _)) = first.rows.first().and_then(|(row, _)| IndexId::of(row)) else {
                break;
            };
            rest.start = id.starting_with(b"").end;
            // The empty kind has the lists of jobs and of tickets.
            if !id.kind.is_empty() {
                found.entry(id).or_default();
            }
        }
        let mut statuses = Vec::new();
        for (id, declared) in found {
            let marks = Scan {
                max_bytes: MAX_READ_BYTES,
                ..Scan::new(SHARD, id.marks(), MAX_COUNTED_MARKS)
            };
            let stale = self.records.scan_unfenced(&marks).await?.rows.len() as u64;
            let pass = declared.and_then(|own| own.pass.as_ref());
            let state = match declared {
                Some(own) if own.is_dropped => IndexState::Dropping,
                _ if pass.is_some() => IndexState::Building,
                _ if stale > 0 => IndexState::Stale,
                _ => IndexState::Ready,
            };
            let last_error = match state {
                IndexState::Ready => self
                    .describe_skipped(&id)
                    .await?
                    .map(|skipped| format!("it {skipped}")),
                _ => lock(&self.errors).get(&id).map(|(error, _)| error.clone()),
            };
            statuses.push(IndexStatus {
                name: (!id.is_listing()).then(|| id.name.clone()),
                kind: id.kind,
                version: declared
                    .map(|own| own.version)
                    .filter(|version| *version != EXPLICIT),
                state,
                shards_done: pass.map_or(0, |pass| pass.shard),
                visited: pass.map_or(0, |pass| pass.entities),
                stale,
                last_error,
            });
        }
        Ok(statuses)
    }
}
