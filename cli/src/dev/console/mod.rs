//! The console of `funk dev`: a page and the HTTP API behind it. Only this console shows state; that of a node never does.

mod entities;
mod history;

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, ORIGIN, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::uri::Authority;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use funk::{Cluster, Role};
use funk_http::internal::Stage;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::fleet::{Action, ActionError, Fleet};
use super::node::Node;

/// The page cannot execute stored text, send it elsewhere, or be framed.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

struct Rejection(StatusCode, String);

impl Rejection {
    fn unavailable(why: impl ToString) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, why.to_string())
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        (self.0, self.1 + "\n").into_response()
    }
}

/// A node's console without a node, for its style sheet.
struct StyleOnly;

impl Stage for StyleOnly {
    fn cluster(&self) -> Option<Cluster> {
        None
    }
}

pub(super) fn routes(fleet: Arc<Fleet>) -> Router {
    let file = |kind: &'static str, text: &'static str| {
        get(move || async move { ([(CONTENT_TYPE, kind)], text) })
    };
    Router::new()
        .route(
            "/",
            file("text/html; charset=utf-8", include_str!("page.html")),
        )
        .route(
            "/page.css",
            file("text/css; charset=utf-8", include_str!("page.css")),
        )
        .route(
            "/page.js",
            file("text/javascript; charset=utf-8", include_str!("page.js")),
        )
        .route(
            "/history.js",
            file("text/javascript; charset=utf-8", include_str!("history.js")),
        )
        .route_service(
            "/console/page.css",
            funk_http::internal::console(Arc::new(StyleOnly)),
        )
        .route("/status", get(status))
        .route("/nodes/{name}/{action}", post(act))
        .route("/keys", get(entities::keys))
        .route("/entity", get(entities::entity))
        .route("/history", get(history::history))
        .route("/job/{action}", post(entities::repair_job))
        .layer(from_fn(same_origin))
        .with_state(fleet)
}

/// Keeps other web pages out. Browsers name their `Origin` in every POST, and DNS rebinding needs a host name.
async fn same_origin(request: Request, next: Next) -> Response {
    let headers = request.headers();
    let host = headers
        .get(HOST)
        .and_then(|host| host.to_str().ok()?.parse::<Authority>().ok());
    let host = request.uri().authority().cloned().or(host).filter(|host| {
        let name = host.host().trim_matches(['[', ']']);
        name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
    });
    let Some(host) = host else {
        let why = "open the console by its IP address, or as `localhost`";
        return Rejection(StatusCode::MISDIRECTED_REQUEST, why.to_owned()).into_response();
    };
    if headers
        .get(ORIGIN)
        .is_some_and(|origin| *origin != format!("http://{host}"))
    {
        let why = "other web pages cannot use the console";
        return Rejection(StatusCode::FORBIDDEN, why.to_owned()).into_response();
    }
    let headers = [
        (CACHE_CONTROL, "no-store"),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, next.run(request).await).into_response()
}

fn respond(body: &Value) -> Response {
    ([(CONTENT_TYPE, "application/json")], format!("{body}\n")).into_response()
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
