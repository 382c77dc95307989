//! The port `--console` of `funk dev`: the [console](crate::state::console), the actions on nodes, and the documented API for tests.

mod entities;
mod history;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::{get, post};
use funk::Role;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::fleet::{Action, ActionError, Fleet};
use super::node::Node;
use crate::state::console::access::same_origin;
use crate::state::console::dev::DevConsole;
use crate::state::console::http::{Rejection, respond};

/// The routes of a console at `address`, and its URL with the token.
pub(super) fn routes(fleet: Arc<Fleet>, address: SocketAddr) -> (Router, String) {
    let nodes = fleet.nodes.iter().map(|node| node.listen).collect();
    let console = DevConsole::new(fleet.launch.dir.cluster.clone(), nodes);
    let follow = from_fn_with_state((fleet.clone(), console.clone()), follow_lone_node);
    // `--console` may be any address of this machine.
    let is_own: fn(&IpAddr) -> bool = |_| true;
    let api = Router::new()
        .route("/status", get(status))
        .route("/nodes/{name}/{action}", post(act))
        .route("/keys", get(entities::keys))
        .route("/entity", get(entities::entity))
        .route("/history", get(history::history))
        .route("/job/{action}", post(entities::repair_job))
        .with_state(fleet);
    let routes = console.with_api(console.routes().route_layer(follow), api);
    let routes = routes.layer(from_fn_with_state(is_own, same_origin));
    (routes, console.url(address))
}

/// A lone node listens on another port after each start.
async fn follow_lone_node(
    State((fleet, console)): State<(Arc<Fleet>, DevConsole)>,
    request: Request,
    next: Next,
) -> Response {
    if let [node] = &fleet.nodes[..]
        && request.uri().path().starts_with("/api/")
        && let Some(status) = node.status().await
    {
        console.follow(status.addr).await;
    }
    next.run(request).await
}

async fn status(State(fleet): State<Arc<Fleet>>) -> Response {
    // A test may wait for a fault before its first request.
    fleet.used.notify_waiters();
    let nodes = join_all(fleet.nodes.iter().map(|node| describe(&fleet, node))).await;
    let mut status = json!(fleet.report.history());
    status["nodes"] = nodes.into();
    status["url"] = fleet.url.as_str().into();
    status["cluster"] = fleet.launch.dir.cluster.as_str().into();
    status["seed"] = fleet.report.seed.into();
    status["chaos"] = fleet.report.seed.is_some().into();
    respond(&status)
}

async fn describe(fleet: &Fleet, node: &Node) -> Value {
    let (status, state) = (node.status().await, node.state());
    let status = status.as_ref();
    let member = status.and_then(|status| {
        status
            .members
            .iter()
            .find(|member| member.node == status.node)
    });
    json!({
        "name": node.name,
        "state": state.name(),
        "actions": Action::offered(state),
        "shards": member.map_or(0, |member| member.shards),
        "leader": status.is_some_and(|status| status.role == Role::Leader),
        "problem": status.and_then(|status| status.ready().err()),
        "warnings": status.map_or(&[][..], |status| &status.warnings),
        "url": node.url(&fleet.launch),
        "console": format!("http://{}/console", node.node_http),
        "state_url_file": node.state_url_file(&fleet.launch).map(|file| std::path::absolute(&file).unwrap_or(file).display().to_string()),
        "connect": status.map(|status| status.addr),
    })
}

async fn act(
    State(fleet): State<Arc<Fleet>>,
    Path((name, action)): Path<(String, String)>,
) -> Result<StatusCode, Rejection> {
    let action = serde_json::from_value(action.into()).map_err(|_| {
        Rejection(
            StatusCode::NOT_FOUND,
            "the actions are kill, pause, resume and restart".to_owned(),
        )
    })?;
    if !fleet.report.is_ready() {
        return Err(Rejection::unavailable(
            "the cluster is starting: retry when it is ready",
        ));
    }
    // In a task, so that a client that disconnects does not leave a restart half done.
    let task = tokio::spawn(async move { apply(&fleet, &name, action).await });
    task.await.map_err(Rejection::unavailable)?
}

async fn apply(fleet: &Fleet, name: &str, action: Action) -> Result<StatusCode, Rejection> {
    let chosen = fleet
        .nodes
        .iter()
        .filter(|node| name == "all" || name == node.name);
    let actions: Vec<_> = chosen.map(|node| fleet.act(node, action)).collect();
    if actions.is_empty() {
        let why = format!("the nodes are n1 to n{}, or `all`", fleet.nodes.len());
        return Err(Rejection(StatusCode::NOT_FOUND, why));
    }
    for result in join_all(actions).await {
        result.map_err(|error| match error {
            ActionError::Down(_) => Rejection(StatusCode::CONFLICT, error.to_string()),
            ActionError::Failed(why) => Rejection::unavailable(why),
        })?;
    }
    if matches!(action, Action::Resume | Action::Restart) {
        fleet.recovered().await.map_err(Rejection::unavailable)?;
    }
    Ok(StatusCode::NO_CONTENT)
}
