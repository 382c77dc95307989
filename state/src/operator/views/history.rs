//! The recent changes of one entity. It reads the feed backwards, so the newest cost the least.

use bytes::Bytes;
use serde::Serialize;

use super::page::invalid_cursor;
use super::value::Shown;
use crate::api::client::EntityClient;
use crate::types::feed::{self, Event, FeedError};
use crate::wire::feed::{Backwards, FeedCall, Recent};

/// Larger values are not compared.
const MAX_VALUE_BYTES: usize = 64 << 10;

/// What one stretch of the feed has about an entity.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct History {
    /// Its changes, newest first.
    pub items: Vec<Change>,
    /// The id of each row that was written, with the time. Newest first.
    pub writes: Vec<(String, u64)>,
    /// The time of the oldest commit in this stretch.
    pub since_ms: Option<u64>,
    /// The cursor of the stretch before it, if the feed has one.
    pub next: Option<String>,
}

#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Change {
    time_ms: u64,
    /// The [name](Event::name) of the event.
    event: &'static str,
    /// The name of the map or the log.
    collection: Option<String>,
    item: Option<Shown>,
    index: Option<u64>,
    value: Option<Shown>,
}

impl Change {
    fn new(feed::Change { time_ms, event, .. }: feed::Change) -> Self {
        let (collection, item, index) = match &event {
            Event::Row { map, item, .. } => (Some(map), Some(item), None),
            Event::MapCleared { map: name } | Event::LogCleared { log: name } => {
                (Some(name), None, None)
            }
            Event::Entry { log, index, .. } | Event::LogTrimmed { log, first: index } => {
                (Some(log), None, Some(*index))
            }
            Event::Value(_) | Event::Deleted | Event::Expired => (None, None, None),
        };
        let value = event.value();
        Self {
            time_ms,
            event: event.name(),
            collection: collection.cloned(),
            item: item.map(|item| Shown::of_term(item)),
            index,
            value: value.map(|value| Shown::new(value.version, &value.data, MAX_VALUE_BYTES)),
        }
    }
}

fn parse_cursor(cursor: &str) -> Option<Backwards> {
    let (before, skipped) = cursor.split_once('.')?;
    Some(Backwards {
        before: before.parse().ok()?,
        skipped: skipped.parse().ok()?,
    })
}

/// Reads the newest stretch of the feed, or the one at a cursor.
pub async fn history(
    client: &EntityClient,
    kind: &str,
    key: &Bytes,
    cursor: &str,
) -> Result<History, FeedError> {
    let from = (!cursor.is_empty()).then(|| parse_cursor(cursor).ok_or_else(invalid_cursor));
    let call = FeedCall::Recent {
        kind: kind.to_owned(),
        key: key.clone(),
        from: from.transpose()?,
    };
    let recent: Recent = client.call_feed(call).await?;
    Ok(History {
        items: recent.changes.into_iter().map(Change::new).collect(),
        writes: recent.writes,
        since_ms: recent.since_ms,
        next: (recent.next).map(|next| format!("{}.{}", next.before, next.skipped)),
    })
}
