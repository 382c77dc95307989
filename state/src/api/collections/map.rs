//! [`Map`]: rows in the order of their keys.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Codec, Migrate, Readable, Revert, Writable};
use crate::format::keys::successor;
use crate::types::error::Error;
use crate::types::items::Items;

/// Names an ordered map that each entity can have. Its keys are bytes, and its values are stored as JSON, one row each.
///
/// Changes are committed with the entity's, and the handler sees them at once. One that exceeds a [limit](crate::limits) makes the
/// request fail when its handler returns.
///
/// A read fails if a value cannot be decoded, or the store is unavailable. In the second case the request fails too, whatever its
/// handler returns. Reads are cancel safe.
///
/// ```
/// use funk_state::{Entity, Error, Items, Map};
///
/// const SCORES: Map<u32> = Map::new("scores");
///
/// async fn score(mut game: Entity<()>, player: String) -> Result<usize, Error> {
///     let score = SCORES.get(&game, &player).await?.unwrap_or(0);
///     SCORES.put(&mut game, &player, &(score + 1));
///     Ok(SCORES.range(&game, Items::prefix("red/"), 100).await?.len())
/// }
/// ```
pub struct Map<T> {
    name: Cow<'static, str>,
    codec: Codec<T>,
}

impl<T> fmt::Debug for Map<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Map({:?})", self.name)
    }
}

impl<T: Serialize + DeserializeOwned> Map<T> {
    /// Names a map of version 1. The name is stored, so it must never change.
    pub const fn new(name: &'static str) -> Self {
        Self {
            name: Cow::Borrowed(name),
            codec: Codec::JSON,
        }
    }
}

impl Map<Bytes> {
    /// Names a map whose values are stored as they are.
    pub const fn bytes(name: &'static str) -> Self {
        Self {
            name: Cow::Borrowed(name),
            codec: Codec::BYTES,
        }
    }
}

impl<T> Map<T> {
    /// Sets the version of the values' type, as [`Kind::version`](crate::Kind::version) does. An older row is migrated when it is read.
    ///
    /// # Panics
    ///
    /// If `version` is 0, or the map holds bytes.
    pub const fn version(mut self, version: u32, migrate: Migrate) -> Self {
        self.codec.set_version(version, migrate);
        self
    }

    /// Stores rows in the previous version, as [`Kind::revert`](crate::Kind::revert) does.
    ///
    /// # Panics
    ///
    /// Unless it follows a [`version`](Self::version) of at least 2.
    pub const fn revert(mut self, revert: Revert) -> Self {
        self.codec.set_revert(revert);
        self
    }

    /// A map of the same type with a name that is known only at run time.
    pub fn named(&self, name: impl Into<String>) -> Self {
        Self {
            name: name.into().into(),
            codec: self.codec,
        }
    }

    /// Reads one value.
    pub async fn get(
        &self,
        entity: &impl Readable,
        item: impl AsRef<[u8]>,
    ) -> Result<Option<T>, Error> {
        let items = Items::all().from(&item).before(successor(item.as_ref()));
        Ok(self
            .range(entity, items, 1)
            .await?
            .pop()
            .map(|(_, value)| value))
    }

    /// Reads up to `limit` rows, and fewer once they have [`MAX_READ_BYTES`](crate::limits::MAX_READ_BYTES). To read all, continue
    /// [after](Items::after) the last until none is returned.
    pub async fn range(
        &self,
        entity: &impl Readable,
        items: Items,
        limit: usize,
    ) -> Result<Vec<(Bytes, T)>, Error> {
        let rows = entity.reader().items(&self.name, &items, limit).await?;
        let rows = entity.observed(("rows", &self.name, items.bounds(limit)), rows);
        rows.into_iter()
            .map(|(item, row)| Ok((item.clone(), self.decode(entity, &item, &row)?)))
            .collect()
    }

    fn decode(&self, entity: &impl Readable, item: &[u8], row: &Bytes) -> Result<T, Error> {
        let (value, stored) = self.codec.decode_for_update(row)?;
        if let Some(stored) = stored {
            entity.reader().remember(&self.name, item, stored);
        }
        Ok(value)
    }

    /// The number of rows. It reads only those that this handler has changed.
    pub async fn len(&self, entity: &impl Readable) -> Result<u64, Error> {
        let reader = entity.reader();
        let len = match reader.head.maps.get(&*self.name) {
            Some(map) => reader.count(*map).await?,
            None => 0,
        };
        Ok(entity.observed(("len", &self.name), len))
    }

    /// Adds or replaces a row. If this handler has read it, it keeps the fields that `T` does not know.
    pub fn put(&self, entity: &mut impl Writable, item: impl AsRef<[u8]>, value: &T) {
        let (mut writer, item) = (entity.writer(), item.as_ref());
        let row = self
            .codec
            .encode(value, writer.remembered(&self.name, item).as_ref());
        writer.put(&self.name, item, Some(row));
    }

    /// Deletes a row, if it exists.
    pub fn delete(&self, entity: &mut impl Writable, item: impl AsRef<[u8]>) {
        entity.writer().put(&self.name, item.as_ref(), None);
    }

    /// Deletes all rows, in constant time. Their space is freed in the background.
    pub fn clear(&self, entity: &mut impl Writable) {
        entity.writer().clear(|head| head.maps.remove(&*self.name));
    }
}
