//! What is busy or behind: the busiest keys, the limits for steps, and the readers of the feed.

use std::sync::Arc;

use axum::extract::State;
use funk_state::feed::FeedError;
use serde_json::json;

use super::http::{Rejection, Reply, respond};
use super::session::Session;

const KEYS_PER_MEASURE: usize = 5;

pub(super) async fn top(State(session): State<Arc<Session>>) -> Reply {
    let (entities, _) = session.connect().await?;
    let link = session.link();
    let (_, seeds) = link.client().await?;
    let contact = session.memory().contacts.first().copied();
    let address = contact.unwrap_or(seeds[0]);
    let map = link.client_for(address).await?.shard_map(address).await;
    let map = map.map_err(Rejection::unavailable)?;
    Ok(respond(&entities.top(&map, KEYS_PER_MEASURE).await?))
}

pub(super) async fn limits(State(session): State<Arc<Session>>) -> Reply {
    let (entities, _) = session.connect().await?;
    Ok(respond(&entities.step_limits().await?))
}

pub(super) async fn feed(State(session): State<Arc<Session>>) -> Reply {
    let (entities, _) = session.connect().await?;
    let mut view = match entities.feed_status().await {
        Err(FeedError::Off) => return Ok(respond(&json!({"is_off": true}))),
        status => json!(status?),
    };
    view["failing"] = json!(entities.failing_handlers().await?);
    Ok(respond(&view))
}
