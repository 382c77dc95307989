//! Reads the present state as changes, one page at a time (rule H8).

use bytes::Bytes;

use super::{Collected, Feed, PAGE_BYTES};
use crate::format::feed::changes::{content_of, own_collections, value_of};
use crate::format::key_type::KeyType;
use crate::format::keys::{Owner, prefixed, successor};
use crate::format::record::{Content, RecordKey};
use crate::store::Scan;
use crate::types::error::{Error, ErrorKind};
use crate::types::feed::position::{Point, Position, Progress, ScanCursor};
use crate::types::feed::{Change, Event, Filter};
use crate::types::limits::MAX_PAGE_CHANGES;

/// A page ends after so many requests to the store.
const MAX_READS: usize = 256;
/// Follows all keys of a shard.
const END_OF_SHARD: Bytes = Bytes::from_static(&[u8::MAX]);

pub(super) struct Scanner<'a> {
    feed: &'a Feed,
    /// Where the feed continues after the scan.
    point: Point,
    cursor: ScanCursor,
    collected: Collected,
    reads: usize,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(feed: &'a Feed, point: Point, cursor: ScanCursor) -> Self {
        Self {
            feed,
            point,
            cursor,
            collected: Collected::default(),
            reads: 0,
        }
    }

    /// Returns the next changes, and the position after them.
    pub(super) async fn run(mut self, filter: &Filter) -> Result<(Vec<Change>, Position), Error> {
        if self.cursor.row.is_some() {
            let content = self.load().await?;
            self.add_collections(&content).await?;
        }
        if !self.is_full() {
            let rows = self
                .feed
                .rows_after((self.cursor.shard, self.cursor.key.clone()), PAGE_BYTES)
                .await?;
            if rows.is_empty() {
                return Ok((self.collected.changes, self.point.into()));
            }
            for (shard, row) in rows {
                self.cursor = ScanCursor {
                    shard,
                    key: row.key,
                    row: None,
                };
                match self.entity().as_entity() {
                    Some((kind, key)) if filter.matches(kind, &key) => {
                        self.add_entity(row.value).await?
                    }
                    Some(_) => {}
                    // Entities precede all other rows of their shard.
                    None => self.cursor.key = END_OF_SHARD,
                }
                if self.is_full() {
                    break;
                }
            }
        }
        let position = self.position();
        Ok((self.collected.changes, position))
    }

    fn is_full(&self) -> bool {
        self.collected.is_full() || self.reads >= MAX_READS
    }

    fn entity(&self) -> RecordKey {
        RecordKey(self.cursor.key.clone())
    }

    fn position(&self) -> Position {
        Position {
            point: self.point,
            progress: Progress::Scan(self.cursor.clone()),
        }
    }

    fn push(&mut self, event: Event) {
        let entity = self.entity();
        let (kind, key) = entity.as_entity().unwrap_or_default();
        self.collected.push(Change {
            position: self.position(),
            time_ms: self.feed.node.now_ms(),
            kind: kind.to_owned(),
            key,
            event,
        });
    }

    /// Reads both halves of the entity's record at one point in time.
    async fn load(&mut self) -> Result<Content, Error> {
        let entity = self.entity();
        entity
            .as_entity()
            .ok_or_else(|| Error::invalid("the position names no entity"))?;
        let keys = [entity.0.clone(), entity.part(KeyType::Rest, b"").0]
            .map(|key| (self.cursor.shard, key));
        self.reads += 1;
        let halves = self.feed.ask(self.feed.gateway.store.load(&keys)).await?;
        let corrupt = || {
            Error::new(
                ErrorKind::Unreadable,
                format!(
                    "the record of {entity} is corrupt; replace or delete it with `funk state import FILE --allow-delete`"
                ),
            )
        };
        content_of(halves[0].as_ref(), halves[1].as_ref()).ok_or_else(corrupt)
    }

    async fn add_entity(&mut self, record: Option<Bytes>) -> Result<(), Error> {
        let mut content = match content_of(record.as_ref(), None) {
            Some(content) => content,
            None => self.load().await?,
        };
        self.cursor.row = Some(Bytes::new());
        if let Some(state) = content.state.take() {
            self.push(Event::Value(Some(value_of(state))));
        }
        self.add_collections(&content).await
    }

    /// Adds the entity's rows after the cursor, until the page is full.
    async fn add_collections(&mut self, content: &Content) -> Result<(), Error> {
        let mut collections = Vec::from_iter(own_collections(content.head()));
        collections.sort_by_key(|(named, _)| named.id.0);
        for (named, collection) in collections {
            let owner = Owner::of(&self.entity());
            let mut range = match named.is_log {
                true => owner.entries(named.id, collection.first..collection.next),
                false => prefixed(owner.row(named.id, b"")),
            };
            loop {
                range.start = range
                    .start
                    .max(successor(self.cursor.row.as_deref().unwrap_or_default()));
                if range.is_empty() {
                    break;
                }
                if self.is_full() {
                    return Ok(());
                }
                let scans = [Scan::new(
                    self.cursor.shard,
                    range.clone(),
                    MAX_PAGE_CHANGES - self.collected.changes.len(),
                )];
                self.reads += 1;
                let rows = self
                    .feed
                    .ask(self.feed.gateway.store.scan(&scans))
                    .await?
                    .pop()
                    .unwrap_or_default()
                    .rows;
                for (key, value) in &rows {
                    self.cursor.row = Some(key.clone());
                    if let Some(event) = named.event(key, Some(value))? {
                        self.push(event);
                    }
                }
                if !scans[0].is_cut_short(&rows) {
                    break;
                }
            }
        }
        self.cursor.row = None;
        Ok(())
    }
}
