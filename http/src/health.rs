//! HTTP endpoints for health probes, status and metrics; needs the feature `health`.
//!
//! ```no_run
//! # async fn serve(cluster: funk::Cluster) -> std::io::Result<()> {
//! let listener = tokio::net::TcpListener::bind("127.0.0.1:9090").await?;
//! axum::serve(listener, funk_http::health::routes(cluster, &[])).await
//! # }
//! ```

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use funk::health::Verdict;
use funk::{Cluster, Health};
use http::StatusCode;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HOST};
use http::uri::Authority;

use crate::console;

/// Routes with the health and the status of a node, to be served on a port of their own or nested in a router.
///
/// | path | 200 | 503, with the reason as text |
/// | --- | --- | --- |
/// | `/livez` | the node runs, or was told to stop | it has stopped because of an error: restart the process |
/// | `/readyz` | it serves: [`NodeStatus::ready`](funk::NodeStatus::ready) | send requests elsewhere |
/// | `/settledz` | it is safe to stop the next node: [`NodeStatus::settled`](funk::NodeStatus::settled) | do not stop the next node yet |
/// | `/status` | its [status](funk::NodeStatus) as JSON | |
/// | `/console` | a page that shows the cluster: nodes, shards, and why they moved | |
///
/// Requests may use an IP address, `localhost` or one of `hosts` as their host. All others are rejected, so that a web page
/// cannot read these routes through DNS rebinding.
pub fn routes(cluster: Cluster, hosts: &[&str]) -> Router {
    for_own_hosts(probes(cluster), hosts)
}

/// The same, and `/metrics` in the format of Prometheus, as `render` writes it.
///
/// The library records metrics with the feature `metrics`, through the facade of that name. So the program chooses the recorder,
/// and must install it before its node starts. With `metrics-exporter-prometheus`:
///
/// ```ignore
/// let recorder = PrometheusBuilder::new().install_recorder()?;
/// let cluster = builder.start().await?;
/// let routes = routes_with_metrics(cluster, &[], move || recorder.render());
/// ```
pub fn routes_with_metrics(
    cluster: Cluster,
    hosts: &[&str],
    render: impl Fn() -> String + Clone + Send + Sync + 'static,
) -> Router {
    let headers = [
        (CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8"),
        (CACHE_CONTROL, "no-store"),
    ];
    let metrics = get(move || async move { (headers, render()) });
    for_own_hosts(probes(cluster).route("/metrics", metrics), hosts)
}

fn probes(cluster: Cluster) -> Router {
    let probe = |verdict: fn(Health) -> Verdict| {
        get(move |State(cluster): State<Cluster>| async move { answer(verdict(cluster.health())) })
    };
    Router::new()
        .route("/livez", probe(|health| health.live))
        .route("/readyz", probe(|health| health.ready))
        .route("/settledz", probe(|health| health.settled))
        .route("/status", get(status))
        .with_state(cluster.clone())
        .merge(console::pages(Arc::new(cluster)))
}

/// Rejects requests whose host is not an IP address, `localhost` or one of `hosts`.
pub(crate) fn for_own_hosts(routes: Router, hosts: &[&str]) -> Router {
    let hosts: Arc<[String]> = hosts.iter().map(|host| host.to_lowercase()).collect();
    routes.layer(from_fn_with_state(hosts, only_for_own_hosts))
}

fn answer(verdict: Verdict) -> Response {
    let (status, text) = match verdict {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, why + "\n"),
    };
    (status, [(CACHE_CONTROL, "no-store")], text).into_response()
}

async fn status(State(cluster): State<Cluster>) -> Response {
    let status = crate::internal::status::without_passwords(cluster.status());
    let json = serde_json::to_string(&status).expect("text and numbers always encode");
    let headers = [
        (CONTENT_TYPE, "application/json"),
        (CACHE_CONTROL, "no-store"),
    ];
    (headers, json + "\n").into_response()
}

async fn only_for_own_hosts(
    State(hosts): State<Arc<[String]>>,
    request: Request,
    next: Next,
) -> Response {
    let header = request.headers().get(HOST);
    let header = header.and_then(|host| host.to_str().ok()?.parse::<Authority>().ok());
    let asked = request.uri().authority().cloned().or(header);
    if asked.is_some_and(|asked| is_own(asked.host(), &hosts)) {
        return next.run(request).await;
    }
    let help = "this port answers to addresses, `localhost` and the host names that it was given\n";
    (StatusCode::MISDIRECTED_REQUEST, help).into_response()
}

/// An IP address is safe: DNS rebinding needs a host name.
fn is_own(host: &str, hosts: &[String]) -> bool {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    let host = host.to_lowercase();
    bare.parse::<std::net::IpAddr>().is_ok() || host == "localhost" || hosts.contains(&host)
}
