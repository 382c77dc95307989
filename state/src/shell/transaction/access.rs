//! Collections, messages and jobs in bytes: what typed handlers, the proxy and imports share.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf, Bytes};
use funk::OwnedShard;
use funk::internal::lock;
use futures_util::future::try_join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::attempt::Attempt;
use super::changes::Changes;
use super::traces::RunningTrace;
use crate::engine::rows::{Outgoing, Row};
use crate::engine::{Due, Hold};
use crate::format::head::{Collection, Head, StoredMessage};
use crate::format::keys::{Owner, ROW_PREFIX_BYTES, last_number, prefixed, successor};
use crate::format::position::READS;
use crate::format::record::{BYTES_VERSION, Content, PROXY_KIND, RecordKey, State};
use crate::format::repeat::Rule;
use crate::format::trace::{TRACES, TraceContext, timer_row};
use crate::later;
use crate::mutants::{Mutant, mutated};
use crate::shell::gateway::SCANS_PER_REQUEST;
use crate::shell::records::Records;
use crate::shell::records::reads::Layers;
use crate::store::Scan;
use crate::types::error::Error;
use crate::types::ids::CollectionId;
use crate::types::items::Items;
use crate::types::limits::{MAX_ITEM_BYTES, MAX_RETURNED_MESSAGE_BYTES, MAX_ROW_BYTES};
use crate::types::position::Position;
use crate::wire::encode;

const MAX_REMEMBERED_ROWS: usize = 1_024;

/// Learns of a failed read of the store, whatever the handler makes of the error.
pub(crate) trait ReadObserver: Send + Sync {
    fn read_failed(&self, error: &Error);
}

/// A failure of the store does not use up an attempt (rule W3).
impl ReadObserver for Attempt {
    fn read_failed(&self, error: &Error) {
        self.excuse(error.clone());
    }
}

/// The receiving kind of a durable message, and the name under which the message is stored.
pub(crate) struct Address<'a> {
    pub(crate) kind: &'a str,
    pub(crate) name: &'a str,
    /// Whether the sender is told of a rejection.
    pub(crate) notifies: bool,
}

pub(crate) trait Read {
    fn reader(&self) -> Reader<'_>;

    /// The attempt whose own code is reading, if any.
    fn job(&self) -> Option<&Attempt> {
        None
    }

    /// What the caller is to get in place of the `present` reply to a question (rule W23).
    fn observed<R: Serialize + DeserializeOwned>(&self, question: impl Serialize, present: R) -> R {
        match self.job() {
            Some(job) => job.observe_as(&question, present),
            None => present,
        }
    }
}

pub(crate) trait Write: Read {
    fn writer(&mut self) -> Writer<'_>;
}

/// Which entries of a log to read. Its hash is stored (rule W23).
#[derive(Clone, Copy, Serialize)]
pub(crate) enum Span {
    From(u64, usize),
    Before(u64, usize),
}

pub(crate) struct Reader<'a> {
    pub(crate) records: &'a Records,
    pub(crate) owned: OwnedShard,
    pub(crate) key: &'a RecordKey,
    pub(crate) head: &'a Head,
    pub(crate) locked: Option<(&'a Hold, &'a Changes)>,
    pub(crate) observer: Option<&'a dyn ReadObserver>,
}

impl<'a> Reader<'a> {
    pub(crate) fn unlocked(
        records: &'a Records,
        owned: OwnedShard,
        key: &'a RecordKey,
        content: &'a Content,
    ) -> Self {
        Self {
            records,
            owned,
            key,
            head: content.head(),
            locked: None,
            observer: None,
        }
    }

    fn layers(&self, is_dense: bool) -> Layers<'a> {
        let (hold, own) = self
            .locked
            .map(|(hold, changes)| (hold, &changes.edits.rows))
            .unzip();
        Layers {
            hold,
            own,
            is_dense,
        }
    }

    fn fail(&self, error: Error) -> Error {
        if let Some(observer) = self.observer {
            observer.read_failed(&error);
        }
        error
    }

    async fn rows(
        &self,
        scan: Scan,
        layers: Layers<'_>,
        max_bytes: usize,
    ) -> Result<Vec<Row>, Error> {
        Box::pin(self.records.read_rows(self.owned, scan, layers, max_bytes))
            .await
            .map_err(|error| self.fail(error))
    }

    async fn latest(&self) -> Result<Content, Error> {
        Box::pin(self.records.snapshot(self.owned, self.key))
            .await
            .map_err(|error| self.fail(error))
    }

    /// Rows of a map, by their items.
    pub(crate) async fn items(
        &self,
        name: &str,
        items: &Items,
        limit: usize,
    ) -> Result<Vec<Row>, Error> {
        let mut map = self.head.maps.get(name).map(|map| map.id);
        while let Some(id) = map {
            let range = items.keys(Owner::of(self.key), id);
            let single =
                (limit == 1 && range.end == successor(&range.start)).then(|| range.start.clone());
            let mut scan = Scan::new(self.owned.shard, range, limit);
            scan.is_reverse = items.is_reverse;
            let rows = self
                .rows(scan, self.layers(single.is_some()), usize::MAX)
                .await?;
            match (self.locked, single) {
                // Without the lock, the map may have been cleared and half swept meanwhile.
                (None, _) => map = self.latest().await?.head().maps.get(name).map(|map| map.id),
                (Some((_, changes)), Some(key)) if !changes.edits.rows.contains_key(&key) => {
                    let mut existed = lock(&changes.existed);
                    if existed.len() < MAX_REMEMBERED_ROWS {
                        existed.insert(key, !rows.is_empty());
                    }
                }
                _ => {}
            }
            if map == Some(id) {
                return Ok(rows
                    .into_iter()
                    .map(|(key, value)| (key.slice(ROW_PREFIX_BYTES..), value))
                    .collect());
            }
        }
        Ok(Vec::new())
    }

    /// Under the lock: the rows of a job's map from an item on, without its reads, and whether they have reached `max_bytes`, so that more may follow.
    pub(super) async fn page(
        &self,
        name: &str,
        from: &[u8],
        max_bytes: usize,
    ) -> Result<(Vec<Row>, bool), Error> {
        let Some(map) = self.head.maps.get(name) else {
            return Ok(Default::default());
        };
        let range = Items::all()
            .from(from)
            .before(READS)
            .keys(Owner::of(self.key), map.id);
        let scan = Scan::new(self.owned.shard, range, usize::MAX);
        let mut rows = self.rows(scan, self.layers(false), max_bytes).await?;
        let mut bytes = 0;
        for (key, value) in &mut rows {
            bytes += key.len() + value.len();
            key.advance(ROW_PREFIX_BYTES);
        }
        Ok((rows, bytes >= max_bytes))
    }

    /// Spares the commit the read of a row whose existence is known.
    pub(super) fn note_existence(&self, name: &str, item: &[u8], exists: bool) {
        if let Some((map, (_, changes))) = self.head.maps.get(name).zip(self.locked) {
            lock(&changes.existed).insert(Owner::of(self.key).row(map.id, item), exists);
        }
    }

    /// Under the lock: keeps a row that was read for [`Writer::remembered`].
    pub(crate) fn remember(&self, name: &str, item: &[u8], row: State) {
        if let Some((map, (_, changes))) = self.head.maps.get(name).zip(self.locked) {
            lock(&changes.foreign_rows).insert(Owner::of(self.key).row(map.id, item), row);
        }
    }

    /// The length of a map, with this transaction's changes.
    pub(crate) async fn count(&self, map: Collection) -> Result<u64, Error> {
        let Some((_, changes)) = self
            .locked
            .filter(|(_, changes)| !changes.edits.rows.is_empty())
        else {
            return Ok(map.len());
        };
        let (mut added, mut replaced, mut unknown) = (0, 0, Vec::new());
        for (key, value) in changes
            .edits
            .rows
            .range(prefixed(Owner::of(self.key).row(map.id, b"")))
        {
            added += u64::from(value.is_some());
            match lock(&changes.existed).get(key) {
                Some(existed) => replaced += u64::from(*existed),
                None if map.len() > 0 => unknown.push(key.clone()),
                None => {}
            }
        }
        let layers = Layers {
            own: None,
            ..self.layers(true)
        };
        for keys in unknown.chunks(SCANS_PER_REQUEST) {
            let scans = keys
                .iter()
                .map(|key| Scan::new(self.owned.shard, key.clone()..successor(key), 1).keys_only());
            let reads: Vec<_> = scans.map(|scan| self.rows(scan, layers, 1)).collect();
            for (key, rows) in keys.iter().zip(try_join_all(reads).await?) {
                replaced += rows.len() as u64;
                lock(&changes.existed).insert(key.clone(), !rows.is_empty());
            }
        }
        Ok((map.len() + added).saturating_sub(replaced))
    }

    /// Consecutive entries by their indexes, oldest first. Without the lock, those that were trimmed meanwhile may be missing.
    pub(crate) async fn entries_of(
        &self,
        log: Collection,
        span: Span,
        max_bytes: usize,
    ) -> Result<Vec<(u64, Bytes)>, Error> {
        let within = |index: u64| index.min(log.next).max(log.first);
        let (indexes, is_reverse) = match span {
            Span::From(start, count) => (
                within(start)..within(within(start).saturating_add(count as u64)),
                false,
            ),
            Span::Before(end, count) => (
                within(within(end).saturating_sub(count as u64))..within(end),
                true,
            ),
        };
        let count = (indexes.end - indexes.start) as usize;
        let mut scan = Scan::new(
            self.owned.shard,
            Owner::of(self.key).entries(log.id, indexes),
            count,
        );
        scan.is_reverse = is_reverse;
        let rows = self.rows(scan, self.layers(true), max_bytes).await?;
        let mut entries: Vec<_> = rows
            .into_iter()
            .map(|(key, value)| (last_number(&key), value))
            .collect();
        if is_reverse {
            entries.reverse();
        }
        let gap = entries
            .windows(2)
            .rposition(|pair| pair[0].0 + 1 != pair[1].0);
        entries.drain(..gap.map_or(0, |gap| gap + 1));
        Ok(entries)
    }

    pub(crate) async fn entries(
        &self,
        name: &str,
        span: Span,
    ) -> Result<Vec<(Position, Bytes)>, Error> {
        let mut current = self.head.logs.get(name).copied();
        while let Some(log) = current.take() {
            let entries = self.entries_of(log, span, usize::MAX).await?;
            if !entries.is_empty() || self.locked.is_some() {
                return Ok(entries
                    .into_iter()
                    .map(|(index, value)| (Position::new(log.id, index), value))
                    .collect());
            }
            // An empty result must not pass for the end of a log that was only trimmed.
            let latest = self.latest().await?.head().logs.get(name).copied();
            current = latest.filter(|latest| latest.id == log.id && latest.first > log.first);
        }
        Ok(Vec::new())
    }
}

pub(super) fn check_row(value: &State) -> Result<(), Error> {
    Error::check_size(
        "the size in bytes of a row or message",
        value.data.len(),
        MAX_ROW_BYTES,
    )
}

/// Its methods need no read. After an error they do nothing, and the commit fails.
pub(crate) struct Writer<'a> {
    pub(crate) records: &'a Records,
    pub(crate) key: &'a RecordKey,
    pub(crate) content: &'a mut Content,
    pub(crate) changes: &'a mut Changes,
}

impl Writer<'_> {
    fn attempt(&mut self, change: impl FnOnce(&mut Self) -> Result<(), Error>) {
        if self.changes.error.is_none() {
            self.changes.error = change(self).err();
        }
    }

    /// Sets a timer that fires once.
    pub(crate) fn set_timer(&mut self, name: &str, due_ms: u64, trace: &TraceContext) {
        self.content.set_timer(name, due_ms);
        self.store_trace(|| timer_row(name), trace);
        // An earlier firing may have been due at the same time (rule E28).
        if due_ms <= self.records.node.now_ms() {
            self.content
                .set_firing(name, Some(self.records.node.new_id()));
        }
    }

    /// Returns whether that has changed the timer.
    pub(crate) fn repeat_timer(&mut self, name: &str, rule: &Rule) -> bool {
        let mut is_new = false;
        self.attempt(|writer| {
            writer.records.gateway.check_rows()?;
            is_new = writer
                .content
                .repeat_timer(name, rule, writer.records.node.now_ms())?;
            Ok(())
        });
        // It has no trace context, because no request causes its firings.
        if is_new {
            self.forget_trace(|| timer_row(name));
        }
        is_new
    }

    /// Returns whether it was set.
    pub(crate) fn cancel_timer(&mut self, name: &str) -> bool {
        self.forget_trace(|| timer_row(name));
        self.content.cancel_timer(name)
    }

    /// Removes the timer that is firing, or sets it for its next time. Returns whether it was still set.
    pub(crate) fn take_timer(&mut self, due: &Due) -> Result<bool, Error> {
        let is_set = due.take_from(self.content, self.records.node.now_ms())?;
        if is_set {
            self.forget_trace(|| timer_row(&due.name));
        }
        Ok(is_set)
    }

    fn set(&mut self, key: Bytes, value: Option<Result<State, Error>>) {
        self.attempt(|writer| {
            let value = value.transpose()?;
            value.iter().try_for_each(check_row)?;
            Error::check_size(
                "the length of a row's key in bytes",
                key.len() - ROW_PREFIX_BYTES,
                MAX_ITEM_BYTES,
            )?;
            let mut foreign_rows = lock(&writer.changes.foreign_rows);
            if let (Some(_), Some(value)) = (foreign_rows.remove(&key), &value) {
                foreign_rows.insert(key.clone(), value.clone());
            }
            drop(foreign_rows);
            writer.changes.edits.set(key, value.as_ref().map(encode))
        });
    }

    /// Returns a collection as it was, after creating it if need be and extending it by so many entries.
    fn open(
        &mut self,
        name: &str,
        all: fn(&mut Head) -> &mut BTreeMap<String, Collection>,
        entries: u64,
    ) -> Collection {
        let id = || match mutated(Mutant::CollectionIdReused) {
            true => xxhash_rust::xxh3::xxh3_64(name.as_bytes()),
            false => self.records.node.new_id(),
        };
        self.content.edit_head(|head| {
            let collection = all(head)
                .entry(name.to_owned())
                .or_insert_with(|| Collection {
                    id: CollectionId(id()),
                    first: 0,
                    next: 0,
                });
            let old = *collection;
            collection.next += entries;
            old
        })
    }

    /// The row as this transaction has left it, if it was [remembered](Reader::remember).
    pub(crate) fn remembered(&self, map: &str, item: &[u8]) -> Option<State> {
        let rows = lock(&self.changes.foreign_rows);
        let map = self
            .content
            .head()
            .maps
            .get(map)
            .filter(|_| !rows.is_empty())?;
        rows.get(&Owner::of(self.key).row(map.id, item)).cloned()
    }

    pub(crate) fn put(&mut self, map: &str, item: &[u8], value: Option<Result<State, Error>>) {
        let map = self.open(map, |head| &mut head.maps, 0);
        self.set(Owner::of(self.key).row(map.id, item), value);
    }

    pub(crate) fn append(&mut self, log: &str, value: Result<State, Error>) -> Position {
        let log = self.open(log, |head| &mut head.logs, 1);
        self.set(Owner::of(self.key).entry(log.id, log.next), Some(value));
        Position::new(log.id, log.next)
    }

    pub(crate) fn trim(&mut self, log: &str, first: impl FnOnce(Collection) -> u64) {
        self.content.edit_head(|head| {
            if let Some(log) = head.logs.get_mut(log) {
                log.first = first(*log).min(log.next).max(log.first);
                self.changes
                    .edits
                    .discard(Owner::of(self.key).entries(log.id, 0..log.first));
            }
        });
    }

    pub(crate) fn clear(&mut self, remove: impl FnOnce(&mut Head) -> Option<Collection>) {
        if let Some(removed) = self.content.edit_head(remove) {
            self.changes
                .edits
                .discard(prefixed(Owner::of(self.key).row(removed.id, b"")));
        }
    }

    pub(crate) fn send(
        &mut self,
        address: Result<Address<'_>, Error>,
        key: &[u8],
        delay: Duration,
        trace: &TraceContext,
        body: impl FnOnce() -> Result<State, Error>,
    ) {
        self.attempt(|writer| {
            let Address {
                kind,
                name,
                notifies,
            } = address?;
            let max_bytes = match notifies {
                true => MAX_RETURNED_MESSAGE_BYTES,
                false => MAX_ROW_BYTES,
            };
            let mut message = StoredMessage {
                name: name.to_owned(),
                body: body()?.with_trace(kind, &writer.encode_trace(trace), max_bytes),
            };
            check_row(&message.body)?;
            if notifies {
                let what = "the size in bytes of a message whose sender is told of a rejection";
                Error::check_size(what, message.body.data.len(), MAX_RETURNED_MESSAGE_BYTES)?;
                message.set_sender(writer.key);
            }
            writer.send_stored(RecordKey::entity(kind, key)?, &message, delay)
        });
    }

    pub(super) fn send_stored(
        &mut self,
        receiver: RecordKey,
        message: &StoredMessage,
        delay: Duration,
    ) -> Result<(), Error> {
        let (node, key) = (
            &self.records.node,
            receiver.routing_key().unwrap_or_default(),
        );
        self.changes.edits.send(Outgoing {
            epoch_offset: self.records.custody.epoch_offset(),
            shard: node.cluster()?.shard_of(&key).ok_or_else(Error::moving)?,
            receiver,
            delayed_until_ms: (!delay.is_zero()).then(|| later(node.now_ms(), delay)),
            message: encode(message),
        })
    }

    /// A trace's context as it is stored (rule E44). Empty if nothing is to be stored.
    pub(super) fn encode_trace(&self, context: &TraceContext) -> Bytes {
        let gateway = &self.records.gateway;
        // A node of the last release could not read such a message, and would leave such a row behind.
        if context.headers().next().is_none()
            || !gateway.is_upgraded()
            || gateway.check_rows().is_err()
        {
            return Bytes::new();
        }
        let now_ms = self.records.node.now_ms();
        context
            .dated(&RunningTrace::current().context, now_ms)
            .encode()
    }

    /// Sets the context of a timer or a job.
    pub(super) fn store_trace(&mut self, row: impl FnOnce() -> String, context: &TraceContext) {
        let data = self.encode_trace(context);
        if data.is_empty() || self.key.entity_kind() == Some(PROXY_KIND) {
            return self.forget_trace(row);
        }
        let version = BYTES_VERSION;
        self.put(TRACES, row().as_bytes(), Some(Ok(State { version, data })));
    }

    pub(super) fn forget_trace(&mut self, row: impl FnOnce() -> String) {
        if self.content.head().maps.contains_key(TRACES) {
            self.put(TRACES, row().as_bytes(), None);
        }
    }
}
