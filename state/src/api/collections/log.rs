//! [`Log`]: entries in the order in which they were appended.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Codec, Migrate, Readable, Revert, Writable};
use crate::shell::transaction::access::Span;
use crate::types::error::Error;
use crate::types::position::{Entry, Position};

/// Names an append-only log that each entity can have. Its entries are stored as JSON, one row each, and are numbered from 0.
///
/// Changes and errors are as for a [`Map`](crate::Map). Reads return consecutive entries, oldest first, and fewer than requested once they
/// have [`MAX_READ_BYTES`](crate::limits::MAX_READ_BYTES). [`EntityClient::subscribe`](crate::EntityClient::subscribe) follows a log.
///
/// ```
/// use axum::Json;
/// use funk_state::{Entity, Entry, Error, Log, Snapshot};
///
/// const POSTS: Log<String> = Log::new("posts");
///
/// async fn post(mut room: Entity<()>, text: String) {
///     POSTS.append(&mut room, &text);
/// }
///
/// async fn history(room: Snapshot<()>) -> Result<Json<Vec<Entry<String>>>, Error> {
///     POSTS.last(&room, 50).await.map(Json)
/// }
/// ```
pub struct Log<T> {
    pub(crate) name: Cow<'static, str>,
    pub(crate) codec: Codec<T>,
}

impl<T> fmt::Debug for Log<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Log({:?})", self.name)
    }
}

impl<T: Serialize + DeserializeOwned> Log<T> {
    /// Names a log of version 1. The name is stored, so it must never change.
    pub const fn new(name: &'static str) -> Self {
        Self {
            name: Cow::Borrowed(name),
            codec: Codec::JSON,
        }
    }
}

impl Log<Bytes> {
    /// Names a log whose entries are stored as they are.
    pub const fn bytes(name: &'static str) -> Self {
        Self {
            name: Cow::Borrowed(name),
            codec: Codec::BYTES,
        }
    }
}

impl<T> Log<T> {
    /// Sets the version of the entries' type, as [`Kind::version`](crate::Kind::version) does. An older entry is migrated when it is
    /// read, but server-sent events have it as it is stored.
    ///
    /// # Panics
    ///
    /// If `version` is 0, or the log holds bytes.
    pub const fn version(mut self, version: u32, migrate: Migrate) -> Self {
        self.codec.set_version(version, migrate);
        self
    }

    /// Stores entries in the previous version, as [`Kind::revert`](crate::Kind::revert) does.
    ///
    /// # Panics
    ///
    /// Unless it follows a [`version`](Self::version) of at least 2.
    pub const fn revert(mut self, revert: Revert) -> Self {
        self.codec.set_revert(revert);
        self
    }

    /// A log of the same type with a name that is known only at run time.
    pub fn named(&self, name: impl Into<String>) -> Self {
        Self {
            name: name.into().into(),
            codec: self.codec,
        }
    }

    /// Appends an entry. Subscribers get it once it is durable.
    pub fn append(&self, entity: &mut impl Writable, value: &T) -> Position {
        let row = self.codec.encode(value, None);
        let position = entity.writer().append(&self.name, row);
        entity.observed(("append", &self.name), position)
    }

    /// The indexes of the entries that the log has.
    pub fn indexes(&self, entity: &impl Readable) -> Range<u64> {
        let log = entity.reader().head.logs.get(&*self.name);
        let indexes = log.map_or(0..0, |log| log.first..log.next);
        entity.observed(("indexes", &self.name), indexes)
    }

    /// Reads up to `limit` entries from this index on, or from the oldest if that was trimmed.
    pub async fn read(
        &self,
        entity: &impl Readable,
        from: u64,
        limit: usize,
    ) -> Result<Vec<Entry<T>>, Error> {
        self.entries(entity, Span::From(from, limit)).await
    }

    /// Reads up to `limit` entries that directly precede this index.
    pub async fn before(
        &self,
        entity: &impl Readable,
        index: u64,
        limit: usize,
    ) -> Result<Vec<Entry<T>>, Error> {
        self.entries(entity, Span::Before(index, limit)).await
    }

    /// Reads up to `limit` of the newest entries.
    pub async fn last(&self, entity: &impl Readable, limit: usize) -> Result<Vec<Entry<T>>, Error> {
        self.before(entity, u64::MAX, limit).await
    }

    async fn entries(&self, entity: &impl Readable, span: Span) -> Result<Vec<Entry<T>>, Error> {
        let entries = entity.reader().entries(&self.name, span).await?;
        entity
            .observed(("entries", &self.name, span), entries)
            .into_iter()
            .map(|(position, row)| {
                Ok(Entry {
                    position,
                    value: self.codec.decode(&row)?,
                })
            })
            .collect()
    }

    /// Deletes the entries before this index, in constant time. The others keep their positions.
    pub fn trim(&self, entity: &mut impl Writable, before: u64) {
        entity.writer().trim(&self.name, |_| before);
    }

    /// Deletes all but so many of the newest entries.
    pub fn keep_last(&self, entity: &mut impl Writable, count: u64) {
        entity
            .writer()
            .trim(&self.name, |log| log.next.saturating_sub(count));
    }

    /// Deletes the log. A later entry begins a new one, at index 0.
    pub fn clear(&self, entity: &mut impl Writable) {
        entity.writer().clear(|head| head.logs.remove(&*self.name));
    }
}
