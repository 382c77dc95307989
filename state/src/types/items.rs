//! [`Items`]: a range of a map.

use std::ops::Range;

use bytes::Bytes;
use serde::Serialize;

use crate::format::keys::{Owner, prefixed, successor};
use crate::types::ids::CollectionId;

/// Selects rows of a [`Map`](crate::Map) by their keys, in byte order.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Items {
    prefix: Vec<u8>,
    start: Vec<u8>,
    end: Option<Vec<u8>>,
    pub(crate) is_reverse: bool,
}

impl Items {
    /// All rows.
    pub fn all() -> Self {
        Self::default()
    }

    /// The rows whose keys start with these bytes.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self {
            prefix: prefix.as_ref().into(),
            ..Self::default()
        }
    }

    /// Sets the lower bound to this key, inclusive.
    pub fn from(self, item: impl AsRef<[u8]>) -> Self {
        Self {
            start: item.as_ref().into(),
            ..self
        }
    }

    /// Sets the lower bound to this key, exclusive.
    pub fn after(self, item: impl AsRef<[u8]>) -> Self {
        self.from(successor(item.as_ref()))
    }

    /// Sets the upper bound to this key, exclusive.
    pub fn before(self, item: impl AsRef<[u8]>) -> Self {
        Self {
            end: Some(item.as_ref().into()),
            ..self
        }
    }

    /// Begins with the greatest key.
    pub fn reverse(self) -> Self {
        Self {
            is_reverse: true,
            ..self
        }
    }

    /// Tells a read of up to `limit` of these rows from others. Part of the stored format (rule W23).
    pub(crate) fn bounds(&self, limit: usize) -> impl Serialize {
        (&self.prefix, &self.start, &self.end, self.is_reverse, limit)
    }

    pub(crate) fn keys(&self, owner: Owner, map: CollectionId) -> Range<Bytes> {
        let Range { start, end } = prefixed(owner.row(map, &self.prefix));
        let ends = self.end.iter().map(|end| owner.row(map, end));
        start.max(owner.row(map, &self.start))..ends.fold(end, Ord::min)
    }
}
