//! What one entity holds: a summary, and pages of its rows and messages.

use std::collections::BTreeMap;
use std::future::ready;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use serde::Serialize;

use super::lists::{self, Inbox};
use super::page::{Page, cursor_at, invalid_cursor, key_at, scan};
use super::reader::{Reader, item_of};
use super::value::Shown;
use crate::api::client::EntityClient;
use crate::engine::rows::Row;
use crate::format::feed::changes::own_collections;
use crate::format::head::{self, StoredMessage};
use crate::format::index::LISTING;
use crate::format::key_type::KeyType;
use crate::format::keys::{last_number, prefixed};
use crate::format::record::{Content, Record, RecordKey, State};
use crate::format::rejected::{MAP, type_of};
use crate::format::runs::RUN_MESSAGE;
use crate::format::steps::{SHARED_MAP, failure_row, result_row};
use crate::operator::export::Exported;
use crate::operator::job_notes::{FailedJob, UnreadSignals};
use crate::operator::jobs::JobStatus;
use crate::operator::parts::{self, line};
use crate::operator::repeats::ExportedRepeat;
use crate::types::error::Error;

const ROWS_PER_PAGE: usize = 25;
const MAX_VALUE_BYTES: usize = 64 << 10;

#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Summary {
    #[serde(flatten)]
    pub entity: Exported,
    pub value: Option<Shown>,
    pub expires_ms: Option<u64>,
    pub collections: Vec<Collection>,
    timers: Vec<Timer>,
    indexes: Vec<Terms>,
    pub inbox: Option<Inbox>,
    pub has_rejected: bool,
    /// Those that run or wait. The console serializes the three lists of jobs as one.
    #[serde(skip)]
    pub present_jobs: Vec<JobStatus>,
    #[serde(skip)]
    pub kept_jobs: Vec<FailedJob>,
    #[serde(skip)]
    pub unread_jobs: Vec<UnreadSignals>,
    outcomes: Vec<Outcome>,
}

/// A map or a log of the program.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Collection {
    pub name: String,
    pub is_log: bool,
    pub len: u64,
}

#[derive(Debug, Serialize)]
struct Timer {
    name: String,
    due_ms: u64,
    repeat: Option<ExportedRepeat>,
    failures: u32,
    last_error: Option<String>,
}

#[derive(Debug, Serialize)]
struct Terms {
    index: String,
    terms: Vec<Shown>,
    /// Why the index leaves the entity out.
    failure: Option<String>,
}

/// How a job has ended.
#[derive(Debug, Serialize)]
struct Outcome {
    job: String,
    has_failed: bool,
    /// Its result, or the reason of its failure.
    value: Shown,
}

impl Reader<'_> {
    async fn inbox(&self) -> Result<Option<(RecordKey, Content)>, Error> {
        let key = self.entity.part(KeyType::Inbox, b"");
        let record = self.stored(&key).await?.map(|value| Record::decode(&value));
        Ok(record.and_then(Result::ok).map(|own| (key, own.content)))
    }

    async fn outcomes(&self, content: &Content) -> Result<Vec<Outcome>, Error> {
        let (head, mut outcomes) = (content.head(), BTreeMap::new());
        // A failure overrides the result.
        for (prefix, has_failed) in [(result_row(""), false), (failure_row(""), true)] {
            let page = self.rows(head.maps.get(SHARED_MAP), &prefix, "").await?;
            for (row, value) in page.items {
                let job = String::from_utf8_lossy(&item_of(&row)[prefix.len()..]).into_owned();
                outcomes.insert(job, (has_failed, Shown::of_row(&value)));
            }
        }
        outcomes.retain(|job, _| !head.jobs.contains_key(job) && !head.kept.contains_key(job));
        let outcome = |(job, (has_failed, value))| Outcome {
            job,
            has_failed,
            value,
        };
        Ok(outcomes.into_iter().map(outcome).collect())
    }

    /// Only the owner knows the errors of timers. It reads a page of entities for them, so it is asked only if a timer fails.
    async fn timers(&self, content: &Content, shard: funk::ShardId) -> Result<Vec<Timer>, Error> {
        let mut failing = Vec::new();
        if content.timers.values().any(|timer| timer.failures > 0) {
            let cursor = cursor_at(&shortly_before(&self.entity.0));
            let page = lists::failing_timers(self.client, shard, &cursor).await?;
            let own = line(&self.entity, None);
            failing.extend(page.items.into_iter().filter(|timer| {
                timer.entity.kind == own.kind && timer.entity.key_bytes() == own.key_bytes()
            }));
        }
        let timers = content.timers.iter().map(|(name, timer)| {
            let repetition = content.head().repeats.get(name).cloned();
            let failing = failing.iter().find(|failing| failing.timer == *name);
            Timer {
                name: name.clone(),
                due_ms: timer.due_ms,
                repeat: repetition.map(|repetition| ExportedRepeat::new(repetition, Some(timer))),
                failures: timer.failures,
                last_error: failing.and_then(|failing| failing.last_error.clone()),
            }
        });
        Ok(timers.collect())
    }
}

/// A lesser key, such that hardly any key is between the two.
fn shortly_before(key: &[u8]) -> Vec<u8> {
    match key.split_last() {
        Some((0, start)) => start.to_vec(),
        Some((last, start)) => [start, &[last - 1, u8::MAX]].concat(),
        None => Vec::new(),
    }
}

/// Reads all but the rows, the messages and the steps of an entity, in a cluster of so many shards.
pub async fn summary(
    client: &EntityClient,
    kind: &str,
    key: &Bytes,
    shards: u32,
) -> Result<Summary, Error> {
    let reader = Reader::new(client, kind, key)?;
    let (content, entity) = (reader.content().await?, &reader.entity);
    let head = content.head();
    let jobs = async {
        match head.jobs.is_empty() {
            true => Ok(Vec::new()),
            false => client.jobs_of(kind, key.clone()).await,
        }
    };
    let (present_jobs, inbox, outcomes, timers) = futures_util::future::try_join4(
        jobs,
        reader.inbox(),
        reader.outcomes(&content),
        reader.timers(&content, funk::key::shard_of(key, shards)),
    )
    .await?;
    let collections = own_collections(head).map(|(named, collection)| Collection {
        name: named.name.to_owned(),
        is_log: named.is_log,
        len: collection.len(),
    });
    let indexes = head.indexes.iter().filter(|(name, _)| *name != LISTING);
    let indexes = indexes.map(|(name, own)| Terms {
        index: name.clone(),
        terms: own.terms.iter().map(|term| Shown::of_term(term)).collect(),
        failure: own.failure.clone(),
    });
    let kept_jobs = reader.kept_jobs(head).await?;
    let left = head.left.clone().into_iter();
    let shown = |state: &State| Shown::new(state.version, &state.data, MAX_VALUE_BYTES);
    Ok(Summary {
        entity: line(entity, None),
        value: content.state.as_ref().map(shown),
        expires_ms: head.expires_ms,
        collections: collections.collect(),
        timers,
        indexes: indexes.collect(),
        inbox: inbox.and_then(|(key, inbox)| Inbox::of(&key, &inbox)),
        has_rejected: head.maps.contains_key(MAP),
        present_jobs,
        kept_jobs,
        unread_jobs: Vec::from_iter(left.map(|(job, left)| UnreadSignals::new(entity, job, left))),
        outcomes,
    })
}

/// A row of a map, with its key, or an entry of a log, with its index.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Item {
    pub key: Option<Shown>,
    pub index: Option<u64>,
    pub value: Shown,
}

/// A map or a log of the program, but none of funk's own.
fn own_collection(content: &Content, name: &str, is_log: bool) -> Option<head::Collection> {
    let mut own = own_collections(content.head());
    let found = own.find(|(named, _)| named.name == name && named.is_log == is_log);
    found.map(|(_, collection)| collection)
}

/// The rows of a map, in the order of their keys.
pub async fn items(
    client: &EntityClient,
    kind: &str,
    key: &Bytes,
    map: &str,
    cursor: &str,
) -> Result<Page<Item>, Error> {
    let reader = Reader::new(client, kind, key)?;
    let map = own_collection(&reader.content().await?, map, false);
    let page = reader.rows(map.as_ref(), "", cursor).await?;
    Ok(page.limited(ROWS_PER_PAGE).filter_map(|(row, value)| {
        Some(Item {
            key: Some(Shown::of_term(item_of(&row))),
            index: None,
            value: Shown::of_row(&value),
        })
    }))
}

/// The entries of a log, newest first.
pub async fn entries(
    client: &EntityClient,
    kind: &str,
    key: &Bytes,
    log: &str,
    cursor: &str,
) -> Result<Page<Item>, Error> {
    let reader = Reader::new(client, kind, key)?;
    let Some(log) = own_collection(&reader.content().await?, log, true) else {
        return Ok(Page::new(Vec::new(), None));
    };
    let next = number_at(cursor)?.map_or(log.next, |end| end.min(log.next));
    let first = log.first.max(next.saturating_sub(ROWS_PER_PAGE as u64));
    let range = parts::entries(&reader.entity, head::Collection { first, next, ..log });
    let rows = client.pages(reader.address, range);
    let rows = rows.boxed().try_concat().await?;
    let entries = rows.iter().rev().map(|(row, value)| Item {
        key: None,
        index: Some(last_number(row)),
        value: Shown::of_row(value),
    });
    let next = (first > log.first).then(|| first.to_string());
    Ok(Page::new(entries.collect(), next))
}

fn number_at(cursor: &str) -> Result<Option<u64>, Error> {
    let number = (!cursor.is_empty()).then(|| cursor.parse());
    number.transpose().map_err(|_| invalid_cursor())
}

#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Message {
    /// The name of its type. All from behind the proxy have the same.
    pub name: String,
    pub delayed_until_ms: Option<u64>,
    pub value: Shown,
}

impl Message {
    fn of((key, value): Row) -> Self {
        let stored = StoredMessage::decode(&value);
        let name = stored.as_ref().map_or("", |stored| type_of(&stored.name));
        Self {
            name: name.to_owned(),
            delayed_until_ms: RecordKey(key).delayed_until_ms(),
            value: Shown::of_message(stored.map(|stored| stored.body)),
        }
    }
}

/// The messages that wait for an entity, in the order in which it will get them: those in its inbox, and then those that have only arrived.
pub async fn messages(
    client: &EntityClient,
    kind: &str,
    key: &Bytes,
    cursor: &str,
) -> Result<Page<Message>, Error> {
    let reader = Reader::new(client, kind, key)?;
    let (mut page, mut cursor) = (Page::new(Vec::new(), None), cursor);
    if KeyType::of(&key_at(cursor)?) != Some(KeyType::Arrival) {
        if let Some((key, inbox)) = reader.inbox().await? {
            let range = parts::entries(&key, inbox.messages());
            page = scan(client, &reader.address, range, cursor).await?;
        }
        cursor = "";
    }
    if page.next.is_none() {
        let range = prefixed(reader.entity.part(KeyType::Arrival, b"").0);
        let arrived = scan(client, &reader.address, range, cursor).await?;
        page.items.extend(arrived.items);
        page.next = arrived.next;
    }
    let page = page.limited(ROWS_PER_PAGE);
    // Runs send themselves reminders, which stay for up to a day.
    let is_shown = |it: &Message| it.name != RUN_MESSAGE || it.delayed_until_ms.is_none();
    Ok(page.filter_map(|row| Some(Message::of(row)).filter(is_shown)))
}

#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Rejected {
    /// As text, because a browser would round the number.
    pub id: String,
    pub name: String,
    pub value: Shown,
    pub reason: String,
    pub rejected_ms: u64,
}

/// The messages that an entity has rejected, oldest first.
pub async fn rejected(
    client: &EntityClient,
    kind: &str,
    key: &Bytes,
    cursor: &str,
) -> Result<Page<Rejected>, Error> {
    let first = number_at(cursor)?.unwrap_or(0);
    let all = client.rejected_messages_of(kind, key.clone());
    let rest = all.try_filter(move |message| ready(message.id >= first));
    let mut found: Vec<_> = rest.take(ROWS_PER_PAGE + 1).boxed().try_collect().await?;
    let next = found.get(ROWS_PER_PAGE).map(|next| next.id.to_string());
    found.truncate(ROWS_PER_PAGE);
    let items = found.into_iter().map(|found| Rejected {
        id: found.id.to_string(),
        value: Shown::of_exported_message(&found.message),
        name: found.message.message.unwrap_or_default(),
        reason: found.reason,
        rejected_ms: found.rejected_ms,
    });
    Ok(Page::new(items.collect(), next))
}
