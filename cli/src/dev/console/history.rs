//! The API for tests: the recent changes of one entity, from the feed.

use std::sync::Arc;

use axum::extract::{RawQuery, State};
use axum::response::Response;
use funk_state::EntityClient;
use funk_state::feed::{Changes, FeedError, Start};
use serde_json::{Value, json};

use super::entities::{MAX_VALUE_BYTES, clip, connect, kind_and_key, parameter};
use super::{Rejection, respond};
use crate::dev::fleet::Fleet;

const MAX_CHANGES: usize = 100;
/// The next request continues from there.
const MAX_PAGES: usize = 64;

pub(super) async fn history(
    State(fleet): State<Arc<Fleet>>,
    RawQuery(query): RawQuery,
) -> Result<Response, Rejection> {
    let (kind, key) = kind_and_key(query.as_deref())?;
    let start = match parameter(query.as_deref(), "after") {
        Some(text) => Start::After(
            text.parse()
                .map_err(|_| Rejection::invalid("`after` is no position"))?,
        ),
        None => Start::Oldest,
    };
    let (client, _) = connect(&fleet).await?;
    let changes = EntityClient::from(client.clone()).changes(start);
    let view = newest(changes.kind(kind.as_str()).key(key)).await;
    client.close().await;
    Ok(respond(&match view {
        Ok(view) => view,
        Err(FeedError::Gap(_)) => json!({"changes": [], "skipped": true}),
        Err(FeedError::Off) => json!({"changes": [], "off": true}),
        Err(error) => return Err(Rejection::unavailable(error)),
    }))
}

async fn newest(mut reader: Changes) -> Result<Value, FeedError> {
    let (mut changes, mut position, mut skipped) = (Vec::new(), None, false);
    for _ in 0..MAX_PAGES {
        let page = reader.next_page().await?;
        changes.extend(page.changes);
        skipped |= changes.len() > MAX_CHANGES;
        changes.drain(..changes.len().saturating_sub(MAX_CHANGES));
        position = Some(page.position);
        if page.is_current {
            break;
        }
    }
    let lines = changes.iter().flat_map(|change| change.to_json().parse());
    let changes = Vec::from_iter(lines.map(|line| clip(line, MAX_VALUE_BYTES)));
    Ok(json!({"changes": changes, "position": position, "skipped": skipped}))
}
