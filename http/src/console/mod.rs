//! A read-only page that shows the cluster's nodes, its shards, and why they moved.
//!
//! The node that serves the page queries all other nodes, and sends updates as server-sent events.

pub(crate) mod node;
mod view;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use bytes::Bytes;
use funk::time::Time;
use funk::{Cluster, NodeId, Request, ShardId};
use futures_util::stream::unfold;
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use http::{HeaderName, StatusCode};
use serde_json::Value;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use crate::internal::TOP_SERVICE;

/// How often pages get an update.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);
/// Pages that may be open at once.
const MAX_PAGES: usize = 64;
/// The page loads nothing from other origins, and cannot execute text from the cluster. It may connect to other nodes, to find
/// one when its own is gone.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; \
                      connect-src 'self' http: https:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
/// Prevents cross-site requests: other origins cannot send this header.
const ACT_HEADER: HeaderName = HeaderName::from_static("x-funk-console");

/// The cluster that the page shows, and the actions that it offers.
pub trait Stage: Send + Sync + 'static {
    /// A node that can report on the cluster; `None` if there is none at the moment.
    fn cluster(&self) -> Option<Cluster>;

    /// The names of buttons, for each node.
    fn acts(&self) -> BTreeMap<NodeId, Vec<&'static str>> {
        BTreeMap::new()
    }

    /// Called when a user presses one of the buttons.
    fn act(&self, _node: &str, _act: &str) {}
}

impl Stage for Cluster {
    fn cluster(&self) -> Option<Cluster> {
        Some(self.clone())
    }
}

struct Console {
    stage: Arc<dyn Stage>,
    pages: Arc<Semaphore>,
    /// The latest update, which all pages share, and its time.
    latest: Mutex<(Time, Bytes)>,
    /// The same for the busiest entities.
    top: Mutex<Option<(Time, Result<Bytes, String>)>>,
}

/// The page at `/console`, and all that belongs to it.
pub(crate) fn pages(stage: Arc<dyn Stage>) -> Router {
    let file = |kind: &'static str, text: &'static str| {
        let headers = [
            (CONTENT_TYPE, kind),
            (CACHE_CONTROL, "no-cache"),
            (CONTENT_SECURITY_POLICY, POLICY),
        ];
        get(move || async move { (headers, text) })
    };
    let page = file("text/html; charset=utf-8", include_str!("page.html"));
    let style = file("text/css; charset=utf-8", include_str!("page.css"));
    let script = file("text/javascript; charset=utf-8", include_str!("page.js"));
    Router::new()
        .route("/console", page)
        .route("/console/page.css", style)
        .route("/console/page.js", script)
        .route("/console/live", get(live))
        .route("/console/top", get(top))
        .route("/console/act/{node}/{act}", post(act))
        .with_state(Arc::new(Console {
            stage,
            pages: Arc::new(Semaphore::new(MAX_PAGES)),
            latest: Mutex::default(),
            top: Mutex::default(),
        }))
}

async fn live(State(console): State<Arc<Console>>) -> Response {
    let Ok(page) = console.pages.clone().try_acquire_owned() else {
        let why = format!(
            "{MAX_PAGES} pages are open here: close one, or open the console of another node\n"
        );
        return (StatusCode::SERVICE_UNAVAILABLE, why).into_response();
    };
    let headers = [
        (CONTENT_TYPE, "text/event-stream"),
        (CACHE_CONTROL, "no-store"),
    ];
    (headers, Body::from_stream(updates(console, page))).into_response()
}

/// The updates for one page, for as long as it is open.
fn updates(
    console: Arc<Console>,
    page: OwnedSemaphorePermit,
) -> impl futures_util::Stream<Item = Result<Bytes, Infallible>> {
    unfold(
        (console, page, false),
        |(console, page, has_sent)| async move {
            loop {
                let cluster = console.stage.cluster();
                let environment = match &cluster {
                    Some(cluster) => cluster.environment().clone(),
                    None => funk::runtime::Environment::current(),
                };
                if has_sent || cluster.is_none() {
                    environment.sleep(UPDATE_INTERVAL).await;
                }
                if let Some(cluster) = console.stage.cluster() {
                    let update = console.latest(&cluster).await;
                    return Some((Ok(update), (console, page, true)));
                }
            }
        },
    )
}

impl Console {
    /// The latest update. It is cached, so that the nodes are queried once for all pages.
    async fn latest(&self, cluster: &Cluster) -> Bytes {
        let now = || cluster.environment().now();
        let mut latest = self.latest.lock().await;
        let (at, update) = &*latest;
        if update.is_empty() || now() >= *at + UPDATE_INTERVAL / 2 || now() < *at {
            let view = view::of(cluster, self.stage.acts()).await;
            let json = serde_json::to_string(&view).expect("text and numbers always encode");
            *latest = (now(), format!("data: {json}\n\n").into());
        }
        latest.1.clone()
    }
}

async fn top(State(console): State<Arc<Console>>) -> Response {
    let Some(cluster) = console.stage.cluster() else {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    };
    let now = || cluster.environment().now();
    let mut cached = console.top.lock().await;
    let is_fresh = |(at, _): &(Time, _)| (*at..*at + UPDATE_INTERVAL).contains(&now());
    let latest = match cached.take().filter(is_fresh) {
        Some(latest) => latest,
        None => {
            // Any owner collects the figures of all, but another may run an earlier release.
            let map = cluster.shard_map();
            let own = map.owned_by(cluster.instance()).next();
            let request = Request::shard(own.map_or(ShardId(0), |(shard, _)| shard), "");
            let answer = cluster
                .call(request.service(TOP_SERVICE).idempotent())
                .await;
            let json = answer.map_err(|error| format!("{error}\n"));
            (now(), json.and_then(|answer| without_keys(&answer.body)))
        }
    };
    let headers = [
        (CONTENT_TYPE, "application/json"),
        (CACHE_CONTROL, "no-store"),
    ];
    match cached.insert(latest).1.clone() {
        Ok(json) => (headers, json).into_response(),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, why).into_response(),
    }
}

/// An owner of an earlier release names the busiest keys, and this port has no login.
fn without_keys(top: &[u8]) -> Result<Bytes, String> {
    let mut top: Value = serde_json::from_slice(top).map_err(|error| format!("{error}\n"))?;
    let entities = top.get_mut("keys").and_then(Value::as_array_mut);
    for entity in entities
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
    {
        entity.retain(|name, _| !matches!(name.as_str(), "key" | "key_hex" | "hash"));
    }
    Ok(top.to_string().into())
}

async fn act(
    State(console): State<Arc<Console>>,
    Path((node, act)): Path<(String, String)>,
    headers: HeaderMap,
) -> StatusCode {
    let acts = console.stage.acts();
    let known = acts.iter().find(|(known, _)| known.as_str() == node);
    let is_possible = known.is_some_and(|(_, acts)| acts.contains(&act.as_str()));
    if !headers.contains_key(ACT_HEADER) || !is_possible {
        return StatusCode::FORBIDDEN;
    }
    console.stage.act(&node, &act);
    StatusCode::NO_CONTENT
}
