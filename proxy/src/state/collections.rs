//! Carries out the operations on maps, logs, messages, jobs and the expiry.

use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use funk_state::internal::blob::{Blob, TraceContext};
use funk_state::{Entry, Error, Log, Map, Readable};
use percent_encoding::percent_encode;
use serde_json::{Value, json};

use super::operation::{Change, Read};
use super::reply::{Reply, with_body};
use crate::upstream::own_headers::ESCAPED;

pub(super) fn map(name: &str) -> Map<Bytes> {
    Map::bytes("").named(name)
}

pub(super) fn log(name: &str) -> Log<Bytes> {
    Log::bytes("").named(name)
}

pub(super) fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

pub(super) async fn read(entity: &impl Readable, read: &Read) -> Result<Reply, Error> {
    let (name, entries) = match read {
        Read::Row(name, item) => return map(name).get(entity, item).await.map(Reply::Value),
        Read::Rows(name, items, limit) => {
            let (length, rows) = (
                map(name).len(entity).await?,
                map(name).range(entity, items.clone(), *limit).await?,
            );
            let rows = rows.iter().map(|(item, value)| {
                with_body(
                    json!({"item": percent_encode(item, ESCAPED).to_string()}),
                    value,
                )
            });
            return Ok(Reply::Json(
                json!({"length": length, "rows": Value::from_iter(rows)}).to_string(),
            ));
        }
        Read::EntriesFrom(name, index, limit) => {
            (name, log(name).read(entity, *index, *limit).await?)
        }
        Read::EntriesBefore(name, index, limit) => {
            (name, log(name).before(entity, *index, *limit).await?)
        }
    };
    let entries = entries.iter().map(entry);
    let indexes = log(name).indexes(entity);
    Ok(Reply::Json(
        json!({"first": indexes.start, "next": indexes.end, "entries": Value::from_iter(entries)})
            .to_string(),
    ))
}

pub(super) fn entry(entry: &Entry<Bytes>) -> Value {
    with_body(
        json!({"index": entry.position.index(), "id": entry.position.to_string()}),
        &entry.value,
    )
}

pub(super) fn change(
    blob: &mut Blob,
    change: Change,
    trace: &TraceContext,
) -> Result<Reply, Error> {
    let mut reply = Reply::Done;
    match change {
        Change::Row(name, item, Some(value)) => map(&name).put(blob, item, &value),
        Change::Row(name, item, None) => map(&name).delete(blob, item),
        Change::Terms(name, change) => change.apply(blob, &name)?,
        Change::ClearMap(name) => map(&name).clear(blob),
        Change::Append(name, value) => reply = Reply::Appended(log(&name).append(blob, &value)),
        Change::Trim(name, index) => log(&name).trim(blob, index),
        Change::KeepLast(name, count) => log(&name).keep_last(blob, count),
        Change::ClearLog(name) => log(&name).clear(blob),
        Change::Send {
            kind,
            key,
            message,
            delay,
            notifies,
            trace: own,
        } => blob.send(
            &kind,
            &key,
            message,
            delay,
            notifies,
            own.as_deref().unwrap_or(trace),
        ),
        Change::Expiry(at) => blob.set_expiry(at),
        Change::Job(..) => unreachable!("it needs reads, so the session applies it"),
    }
    blob.check().map(|()| reply)
}
