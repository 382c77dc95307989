//! Pages of the keys, jobs, inboxes and failing timers of one shard, and of the jobs that have ended.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use funk::{Request, ShardId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::page::{Page, cursor_at, key_at, rest_of, scan};
use super::value::Shown;
use crate::api::client::EntityClient;
use crate::engine::rows::{ONLY, Row};
use crate::format::index::SHARD;
use crate::format::job_notes::List;
use crate::format::key_type::KeyType;
use crate::format::keys::prefixed;
use crate::format::record::{Content, Record, RecordKey};
use crate::format::rejected;
use crate::operator::export::{Exported, FailingTimer, decode};
use crate::operator::job_notes::{FailedJob, UnreadSignals};
use crate::operator::jobs::JobStatus;
use crate::operator::parts::{Address, line};
use crate::types::error::Error;
use crate::types::position::Position;
use crate::wire::{Call, FailingTimers, Inspect};

fn all_of(key_type: KeyType) -> Range<Bytes> {
    prefixed(vec![key_type as u8].into())
}

/// The kinds of the program.
pub async fn kinds(client: &EntityClient) -> Result<BTreeSet<String>, Error> {
    client.inspect(&Address::Shard(SHARD), Inspect::Kinds).await
}

/// An entity in a list, with the beginning of its value.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Listed {
    #[serde(flatten)]
    pub entity: Exported,
    pub value: Option<Shown>,
}

impl Listed {
    /// `None` if the record has only receipts, or has expired.
    fn of((key, value): Row, max_bytes: usize, now_ms: u64) -> Option<Self> {
        let state = match Record::decode_split(&value) {
            Some(state) => Ok(Some(state)),
            None => match Record::decode(&value).map(|record| record.content) {
                Ok(content) if content.is_empty() || content.is_expired(now_ms) => return None,
                content => content.map(|content| content.state),
            },
        };
        let value = match state {
            Ok(state) => state.map(|state| Shown::new(state.version, &state.data, max_bytes)),
            Err(reason) => Some(Shown::unreadable(reason)),
        };
        let entity = line(&RecordKey(key), None);
        Some(Self { entity, value })
    }
}

/// The entities of a shard: all, or those of a kind whose keys begin with a prefix. It reads no others, and builds no listing.
pub async fn keys(
    client: &EntityClient,
    shard: ShardId,
    kind_and_prefix: Option<(&str, &[u8])>,
    max_value_bytes: usize,
    cursor: &str,
) -> Result<Page<Listed>, Error> {
    let range = match kind_and_prefix {
        Some((kind, prefix)) => prefixed(RecordKey::checked(kind, prefix)?.0),
        None => all_of(KeyType::Entity),
    };
    let page = scan(client, &Address::Shard(shard), range, cursor).await?;
    let now_ms = client.environment().wall_nanos() / 1_000_000;
    Ok(page.filter_map(|row| Listed::of(row, max_value_bytes, now_ms)))
}

/// The jobs of a shard that are in a wait or a sleep, or all others.
pub async fn jobs(
    client: &EntityClient,
    shard: ShardId,
    are_in_wait: bool,
    cursor: &str,
) -> Result<Page<JobStatus>, Error> {
    let key_type = match are_in_wait {
        true => KeyType::Waiting,
        false => KeyType::Job,
    };
    let range = rest_of(all_of(key_type), cursor)?;
    let (jobs, rest) = client.first_jobs(&Address::Shard(shard), range).await?;
    Ok(Page::before(jobs, &rest))
}

async fn notes<N: DeserializeOwned, T>(
    client: &EntityClient,
    list: List,
    range: Range<Bytes>,
    cursor: &str,
    describe: fn(&RecordKey, String, N) -> T,
) -> Result<Page<T>, Error> {
    let page = scan(client, &Address::Shard(SHARD), range, cursor).await?;
    Ok(page.filter_map(|(row, value)| {
        let listed = list.parse(&row)?;
        let entity = RecordKey::entity(&listed.kind, &listed.key).ok()?;
        Some(describe(&entity, listed.job, decode(&value).ok()?))
    }))
}

/// The jobs that are kept, or those of them that have this name.
pub async fn kept_jobs(
    client: &EntityClient,
    job: Option<&str>,
    cursor: &str,
) -> Result<Page<FailedJob>, Error> {
    let range = List::Kept.rows(job, None);
    notes(client, List::Kept, range, cursor, FailedJob::new).await
}

/// The jobs that have left signals unread: those of strict kinds, or all others.
pub async fn unread_jobs(
    client: &EntityClient,
    are_reported: bool,
    job: Option<&str>,
    cursor: &str,
) -> Result<Page<UnreadSignals>, Error> {
    let list = match are_reported {
        true => List::Reported,
        false => List::Unread,
    };
    let range = list.rows(job, None);
    notes(client, list, range, cursor, UnreadSignals::new).await
}

/// The messages that are ready for an entity, and how the first of them fares.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Inbox {
    #[serde(flatten)]
    pub entity: Exported,
    pub waiting: u64,
    /// That of the first message.
    pub position: Position,
    pub failures: u32,
    pub retry_ms: Option<u64>,
    pub last_error: Option<String>,
}

impl Inbox {
    /// `None` if it is empty.
    pub(super) fn of(key: &RecordKey, inbox: &Content) -> Option<Self> {
        let failing = inbox.timers.get(ONLY).filter(|timer| timer.failures > 0);
        let reason = inbox.state.as_ref().filter(|_| failing.is_some());
        Some(Self {
            entity: line(key, None),
            waiting: inbox.messages().len(),
            position: inbox.first_message()?,
            failures: failing.map_or(0, |timer| timer.failures),
            retry_ms: failing.map(|timer| timer.due_ms),
            last_error: reason.map(|reason| String::from_utf8_lossy(&reason.data).into_owned()),
        })
    }
}

/// The inboxes of a shard that have messages.
pub async fn inboxes(
    client: &EntityClient,
    shard: ShardId,
    cursor: &str,
) -> Result<Page<Inbox>, Error> {
    let range = all_of(KeyType::Inbox);
    let page = scan(client, &Address::Shard(shard), range, cursor).await?;
    Ok(page.filter_map(|(key, value)| {
        Inbox::of(&RecordKey(key), &Record::decode(&value).ok()?.content)
    }))
}

/// The entities that raise the condition `messages-rejected`.
pub async fn reported_rejecting(
    client: &EntityClient,
    cursor: &str,
) -> Result<Page<Exported>, Error> {
    let describe = |entity: &RecordKey, _, _: u64| line(entity, None);
    notes(
        client,
        List::Rejected,
        List::Rejected.rows(None, None),
        cursor,
        describe,
    )
    .await
}

/// Those among the next entities of a shard that keep rejected messages, including those whose senders were told.
pub async fn rejecting(
    client: &EntityClient,
    shard: ShardId,
    cursor: &str,
) -> Result<Page<Exported>, Error> {
    // A large entity has its head in a second record.
    let rests = all_of(KeyType::Rest);
    let (range, next) = match key_at(cursor)? < rests.start {
        true => (all_of(KeyType::Entity), Some(cursor_at(&rests.start))),
        false => (rests, None),
    };
    let mut page = scan(client, &Address::Shard(shard), range, cursor).await?;
    page.next = page.next.or(next);
    let now_ms = client.environment().wall_nanos() / 1_000_000;
    Ok(page.filter_map(|(key, value)| {
        let content = Record::decode(&value).ok()?.content;
        let has_some =
            content.head().maps.contains_key(rejected::MAP) && !content.is_expired(now_ms);
        has_some.then(|| line(&RecordKey(key).unit(), None))
    }))
}

/// The failing timers among the next entities of a shard.
pub async fn failing_timers(
    client: &EntityClient,
    shard: ShardId,
    cursor: &str,
) -> Result<Page<FailingTimer>, Error> {
    let body = Call::FailingTimers(key_at(cursor)?).encode();
    let request = || Request::shard(shard, body.clone());
    let (timers, last): FailingTimers = decode(&client.read_from_owner(request).await?)?;
    let timers = timers
        .into_iter()
        .map(|(key, name, timer, last_error)| FailingTimer {
            entity: line(&key, None),
            timer: name,
            failures: timer.failures,
            retry_ms: timer.due_ms,
            last_error,
        });
    Ok(Page::new(timers.collect(), last.map(|key| cursor_at(&key))))
}
