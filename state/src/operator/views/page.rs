//! [`Page`]: a part of a list, and the cursor that continues it.

use std::ops::Range;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use serde::Serialize;

use crate::api::client::EntityClient;
use crate::engine::rows::Row;
use crate::operator::parts::Address;
use crate::types::error::Error;
use crate::wire::Inspect;

#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Page<T> {
    pub items: Vec<T>,
    /// The cursor of the next page, unless this is the last. It is safe in a URL.
    pub next: Option<String>,
}

impl<T> Page<T> {
    pub fn new(items: Vec<T>, next: Option<String>) -> Self {
        Self { items, next }
    }

    /// A page after which the keys of `rest` are left.
    pub(super) fn before(items: Vec<T>, rest: &Range<Bytes>) -> Self {
        Self::new(items, (!rest.is_empty()).then(|| cursor_at(&rest.start)))
    }

    pub(super) fn filter_map<U>(self, convert: impl FnMut(T) -> Option<U>) -> Page<U> {
        let items = self.items.into_iter().filter_map(convert);
        Page::new(items.collect(), self.next)
    }
}

pub(super) fn cursor_at(key: &[u8]) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(key)
}

/// The key at which a cursor continues. The empty cursor stands for the first page.
pub(super) fn key_at(cursor: &str) -> Result<Bytes, Error> {
    let key = BASE64_URL_SAFE_NO_PAD.decode(cursor).map(Bytes::from);
    key.map_err(|_| invalid_cursor())
}

pub(super) fn invalid_cursor() -> Error {
    Error::invalid("the cursor is invalid; pass on the `next` of a page")
}

/// The part of a range that a cursor has not passed. A cursor cannot widen it.
pub(super) fn rest_of(range: Range<Bytes>, cursor: &str) -> Result<Range<Bytes>, Error> {
    Ok(range.start.max(key_at(cursor)?)..range.end)
}

/// Reads the rows of a range that one call returns.
pub(super) async fn scan(
    client: &EntityClient,
    address: &Address,
    range: Range<Bytes>,
    cursor: &str,
) -> Result<Page<Row>, Error> {
    let call = Inspect::Scan(rest_of(range, cursor)?);
    let (rows, rest): (Vec<Row>, Range<Bytes>) = client.inspect(address, call).await?;
    Ok(Page::before(rows, &rest))
}

impl Page<Row> {
    /// Leaves the rows beyond `limit` to the next page.
    pub(super) fn limited(mut self, limit: usize) -> Self {
        if let Some((key, _)) = self.items.get(limit) {
            self.next = Some(cursor_at(key));
            self.items.truncate(limit);
        }
        self
    }
}
