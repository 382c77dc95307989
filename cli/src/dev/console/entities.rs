//! The API for tests: bounded views of the stored rows, and the repair of jobs. Its responses are released, so the page has an API of its own.

use std::sync::Arc;

use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use funk::{Client, ShardId};
use funk_state::internal::blob::{KIND, KindName};
use funk_state::{EntityClient, Error, Exported, ExportedPart};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use super::{Rejection, respond};
use crate::arguments::HostPort;
use crate::client::ClientArgs;
use crate::dev::fleet::Fleet;
use crate::state::job_repairs::ABORT_REASON;

const MAX_KEYS: usize = 200;
/// Of each map and log, and of the pending messages.
const MAX_ROWS: usize = 50;
pub(super) const MAX_VALUE_BYTES: usize = 64 << 10;
const MAX_ROW_BYTES: usize = 1 << 10;
/// Shards that are listed at once.
const CONCURRENCY: usize = 16;

/// A new client, which has no connections to killed nodes, and the number of shards.
pub(super) async fn connect(fleet: &Fleet) -> Result<(Client, u32), Rejection> {
    if !fleet.launch.settings.has_state {
        return Err(Rejection(
            StatusCode::NOT_FOUND,
            "with --one-at-a-time the proxies keep no state".to_owned(),
        ));
    }
    for node in &fleet.nodes {
        if let Some(status) = node.status().await
            && status.ready().is_ok()
        {
            let started =
                ClientArgs::local(status.cluster).start(&[HostPort::Address(status.addr)]);
            let (client, _) = started.map_err(|failure| Rejection::unavailable(failure.message))?;
            return Ok((client, status.shards));
        }
    }
    Err(Rejection::unavailable(
        "no node serves: state can be read once a majority is running",
    ))
}

pub(super) async fn keys(State(fleet): State<Arc<Fleet>>) -> Result<Response, Rejection> {
    let (client, shards) = connect(&fleet).await?;
    let entities = EntityClient::from(client.clone());
    let keys = stream::iter(0..shards)
        .flat_map_unordered(CONCURRENCY, |shard| {
            entities.list_keys(ShardId(shard), None).boxed()
        })
        .try_filter_map(|entity| std::future::ready(Ok(entity.key.map(|key| (entity.kind, key)))))
        .take(MAX_KEYS + 1)
        .boxed();
    let keys = keys.try_collect::<Vec<_>>().await;
    client.close().await;
    let mut keys = keys.map_err(Rejection::unavailable)?;
    let has_more = keys.len() > MAX_KEYS;
    keys.sort();
    keys.truncate(MAX_KEYS);
    let (kinds, keys): (Vec<_>, Vec<_>) = keys.into_iter().unzip();
    Ok(respond(
        &json!({"keys": keys, "kinds": kinds, "more": has_more}),
    ))
}

pub(super) fn parameter(query: Option<&str>, wanted: &str) -> Option<String> {
    form_urlencoded::parse(query?.as_bytes())
        .find_map(|(name, value)| (name == wanted && !value.is_empty()).then(|| value.into_owned()))
}

pub(super) fn kind_and_key(query: Option<&str>) -> Result<(KindName, String), Rejection> {
    let key = parameter(query, "key")
        .ok_or_else(|| Rejection::invalid("name the entity: /entity?kind=KIND&key=KEY"))?;
    let kind = parameter(query, "kind");
    let kind = kind.as_deref().unwrap_or(KIND).parse::<KindName>();
    Ok((kind.map_err(Rejection::invalid)?, key))
}

pub(super) async fn entity(
    State(fleet): State<Arc<Fleet>>,
    RawQuery(query): RawQuery,
) -> Result<Response, Rejection> {
    let (kind, key) = kind_and_key(query.as_deref())?;
    let (client, shards) = connect(&fleet).await?;
    let view = view(&client.clone().into(), kind.as_str(), &key, shards).await;
    client.close().await;
    Ok(respond(&view.map_err(Rejection::unavailable)?))
}

pub(super) async fn repair_job(
    State(fleet): State<Arc<Fleet>>,
    Path(action): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<StatusCode, Rejection> {
    let (kind, key) = kind_and_key(query.as_deref())?;
    let job = parameter(query.as_deref(), "job")
        .filter(|_| matches!(action.as_str(), "retry" | "cancel" | "discard"))
        .ok_or_else(|| {
            Rejection::invalid(
                "expected /job/retry, /job/cancel or /job/discard, with ?kind=KIND&key=KEY&job=NAME",
            )
        })?;
    let (client, _) = connect(&fleet).await?;
    let entities = EntityClient::from(client.clone());
    let was_found = match action.as_str() {
        "retry" => entities.retry_job(kind.as_str(), key, &job).await,
        "cancel" => {
            entities
                .abort_job(kind.as_str(), key, &job, ABORT_REASON)
                .await
        }
        _ => entities.cancel_job(kind.as_str(), key, &job).await,
    };
    client.close().await;
    let missing = || Rejection(StatusCode::NOT_FOUND, "there is no such job".to_owned());
    let was_found = was_found.map_err(Rejection::unavailable)?;
    was_found
        .then_some(StatusCode::NO_CONTENT)
        .ok_or_else(missing)
}

/// The line of `funk state get`, with `terms`, `failing_timers`, `job_statuses`, `kept_jobs`, `parts`, `messages`, and why the first of these fails.
async fn view(entities: &EntityClient, kind: &str, key: &str, shards: u32) -> Result<Value, Error> {
    let bytes = Bytes::from(key.to_owned());
    let entity = entities.get(kind, bytes.clone()).await?;
    let mut view = entity.map_or(json!({"kind": kind, "key": key}), |entity| {
        clip(json!(entity), MAX_VALUE_BYTES)
    });
    let shard = funk::key::shard_of(key.as_bytes(), shards);
    let is_own = |entity: &Exported| entity.kind == kind && entity.key.as_deref() == Some(key);
    if view.get("timers").is_some() {
        let mut failing = entities.failing_timers(shard).await?;
        failing.retain(|timer| is_own(&timer.entity));
        view["failing_timers"] = json!(failing);
    }
    view["terms"] = json!(entities.preview_terms(kind, bytes.clone()).await?);
    view["job_statuses"] = json!(entities.jobs_of(kind, bytes.clone()).await?);
    view["kept_jobs"] = json!(entities.ended_jobs_of(kind, bytes.clone()).await?.0);
    let (mut parts, mut messages) = (Vec::new(), Vec::new());
    let visit = |part: ExportedPart| {
        let rows: Vec<_> = part
            .rows
            .iter()
            .map(|row| clip(json!(row), MAX_ROW_BYTES))
            .collect();
        match (part.map, part.log) {
            (Some(map), _) => parts.push(json!({"map": map, "rows": rows})),
            (_, Some(log)) => parts.push(json!({"log": log, "rows": rows})),
            _ => messages.extend(rows),
        }
    };
    entities.preview(kind, bytes, MAX_ROWS, visit).await?;
    messages.truncate(MAX_ROWS);
    if !messages.is_empty() {
        let failing = entities.failing_messages(shard).await?;
        let own = failing.into_iter().find(|message| is_own(&message.entity));
        view["message_error"] = own.map(|message| message.last_error).into();
    }
    view["max_rows"] = MAX_ROWS.into();
    (view["parts"], view["messages"]) = (parts.into(), messages.into());
    Ok(view)
}

/// Shortens the value of an entity or a row, and then marks it as `truncated`.
pub(super) fn clip(mut stored: Value, max_bytes: usize) -> Value {
    for field in ["text", "base64"] {
        if let Some(Value::String(text)) = stored.get_mut(field)
            && text.len() > max_bytes
        {
            *text = text[..text.floor_char_boundary(max_bytes)].to_owned();
            stored["truncated"] = true.into();
        }
    }
    stored
}
