//! The lists that span entities: kinds, keys, the terms of an index, jobs, inboxes, rejected messages and failing timers.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use funk_state::internal::views::{self, Page, Shown};
use funk_state::{Error, ErrorKind};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use super::http::{Parameters, Rejection, Reply, respond};
use super::session::Session;
use super::sweep::sweep;
use crate::state::indexes::add_field;
use crate::state::job_selection::{Filter, Listed};
use crate::state::jobs::{Details, Job};

const KEYS_PER_REQUEST: usize = 100;
const JOBS_PER_REQUEST: usize = 500;
/// A list has so much of each value.
const PREVIEW_BYTES: usize = 200;

pub(super) async fn kinds(State(session): State<Arc<Session>>) -> Reply {
    let (entities, _) = session.connect().await?;
    Ok(respond(&views::kinds(&entities).await?))
}

/// Explains why there is no such `kind`. The page asks before it says that a kind has nothing.
pub(super) async fn kind(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let (entities, shards) = session.connect().await?;
    let unknown = match entities
        .check_kind(parameters.required("kind")?, shards)
        .await
    {
        Err(error) if error.kind() == ErrorKind::Invalid => Some(error.to_string()),
        checked => checked.map(|()| None)?,
    };
    Ok(respond(&json!({"unknown": unknown})))
}

pub(super) async fn indexes(State(session): State<Arc<Session>>) -> Reply {
    let (entities, _) = session.connect().await?;
    Ok(respond(&entities.indexes().await?))
}

/// All keys, or those of a `kind` with a `prefix`.
pub(super) async fn keys(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let (entities, shards) = &session.connect().await?;
    let prefix = parameters.optional("prefix").unwrap_or_default().as_bytes();
    let filter = parameters.optional("kind").map(|kind| (kind, prefix));
    let read = |shard, cursor: String| async move {
        views::keys(entities, shard, filter, PREVIEW_BYTES, &cursor).await
    };
    let swept = sweep(*shards, parameters.cursor(), KEYS_PER_REQUEST, read).await?;
    Ok(respond(&swept))
}

/// The entities with exactly this `key`, in a `kind` or in any, and the receivers with it that have only messages. All are in one shard.
pub(super) async fn key(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let (entities, shards) = &session.connect().await?;
    let key = parameters.required("key")?;
    let kinds = match parameters.optional("kind") {
        Some(kind) => [kind.to_owned()].into(),
        None => views::kinds(entities).await?,
    };
    let shard = funk::key::shard_of(key.as_bytes(), *shards);
    let read = |kind: String| async move {
        let filter = Some((kind.as_str(), key.as_bytes()));
        let page = views::keys(entities, shard, filter, PREVIEW_BYTES, "").await?;
        let mut found = page.items.into_iter();
        if let Some(exact) = found.find(|found| found.entity.key.as_deref() == Some(key)) {
            return Ok::<_, Error>(Some(json!(exact)));
        }
        let messages = views::messages(entities, &kind, &key.to_owned().into(), "").await?;
        let receiver = json!({"kind": kind, "key": key, "has_only_messages": true});
        Ok((!messages.items.is_empty()).then_some(receiver))
    };
    let found = try_join_all(kinds.into_iter().map(read)).await?;
    Ok(respond(&Page::new(
        found.into_iter().flatten().collect(),
        None,
    )))
}

/// The entities with a `term` in an `index`, as `funk state find` has them. With `is_prefix`, their terms only begin with it.
pub(super) async fn find(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let (entities, _) = session.connect().await?;
    let kind = parameters.required("kind")?;
    let mut query = entities.find_by_name(kind, parameters.required("index")?, None);
    if let Some(text) = parameters.optional("term") {
        let term = match parameters.optional("is_typed") {
            Some(_) => serde_json::from_str(text)
                .map_err(|error| Rejection::invalid(format!("the term is not JSON: {error}")))?,
            None => Value::from(text),
        };
        query = match parameters.optional("is_prefix") {
            Some(_) => query.prefix(term),
            None => query.equal(term),
        };
    }
    let cursor = parameters.optional("after").map(str::to_owned);
    let query = query.cursor(cursor).limit(KEYS_PER_REQUEST);
    let page = query.wait(Duration::ZERO).values().await?;
    let items = page.entries.iter().map(|found| {
        let term = found.term.as_bytes();
        let value = found.value.as_ref();
        let mut item = json!({
            "kind": kind,
            "term": Shown::of_term(term),
            "value": value.map(|value| Shown::of_bytes(value, PREVIEW_BYTES)),
        });
        add_field(&mut item, "key", &found.key);
        item
    });
    Ok(respond(&Page::new(items.collect(), page.next)))
}

/// The jobs of one `list` that match a `filter`, as lines of `funk state jobs --json` with their groups.
///
/// Each list is a range of keys, so none has to pass over the jobs of another.
pub(super) async fn jobs(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let (entities, shards) = &session.connect().await?;
    let filter: Filter = parameters.json("filter")?;
    let (job, cursor) = (filter.job.as_deref(), parameters.cursor());
    let swept = match parameters.required("list")? {
        list @ ("active" | "waiting") => {
            let read = |shard, cursor: String| async move {
                views::jobs(entities, shard, list == "waiting", &cursor).await
            };
            let swept = sweep(*shards, cursor, JOBS_PER_REQUEST, read).await?;
            swept.map(Details::Present)
        }
        "kept" => {
            let read =
                |_, cursor: String| async move { views::kept_jobs(entities, job, &cursor).await };
            let swept = sweep(1, cursor, JOBS_PER_REQUEST, read).await?;
            swept.map(Details::Failed)
        }
        list @ ("unread" | "reported") => {
            let read = |_, cursor: String| async move {
                views::unread_jobs(entities, list == "reported", job, &cursor).await
            };
            let swept = sweep(1, cursor, JOBS_PER_REQUEST, read).await?;
            swept.map(Details::Unread)
        }
        _ => return Err(Rejection::invalid("the parameter `list` is invalid")),
    };
    Ok(respond(&swept.map(Job::from).filter_map(|job| {
        let listed = Listed::from(&job);
        filter.matches(&listed).then(|| {
            let mut line = json!(job);
            line["group"] = json!(listed.group());
            line
        })
    })))
}

pub(super) async fn inboxes(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let (entities, shards) = &session.connect().await?;
    let read =
        |shard, cursor: String| async move { views::inboxes(entities, shard, &cursor).await };
    let swept = sweep(*shards, parameters.cursor(), JOBS_PER_REQUEST, read).await?;
    Ok(respond(&swept))
}

/// The entities that keep rejected messages. An index has those that are reported. For all others, only the sweep's time bounds the reads.
pub(super) async fn rejecting(
    State(session): State<Arc<Session>>,
    parameters: Parameters,
) -> Reply {
    let (entities, shards) = &session.connect().await?;
    if parameters.optional("is_reported").is_some() {
        return Ok(respond(
            &views::reported_rejecting(entities, parameters.cursor()).await?,
        ));
    }
    let read = |shard, cursor: String| async move {
        let mut page = views::rejecting(entities, shard, &cursor).await?;
        // Each shard has at least two pages, and the sweep only widens while one read completes a shard.
        if let Some(next) = page.next.take() {
            let second = views::rejecting(entities, shard, &next).await?;
            page.items.extend(second.items);
            page.next = second.next;
        }
        Ok(page)
    };
    let swept = sweep(*shards, parameters.cursor(), KEYS_PER_REQUEST, read).await?;
    Ok(respond(&swept))
}

/// No index has the failing timers, so only the sweep's time bounds the number of entities that this reads.
pub(super) async fn timers(State(session): State<Arc<Session>>, parameters: Parameters) -> Reply {
    let (entities, shards) = &session.connect().await?;
    let read = |shard, cursor: String| async move {
        views::failing_timers(entities, shard, &cursor).await
    };
    let swept = sweep(*shards, parameters.cursor(), KEYS_PER_REQUEST, read).await?;
    Ok(respond(&swept))
}
