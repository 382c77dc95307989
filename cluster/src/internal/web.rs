//! The HTTP port of a node itself: health, status and metrics.

use std::net::SocketAddr;
use std::time::Duration;

use axum::response::Redirect;
use axum::routing::get;
use axum::serve::ListenerExt;
use funk::{Cluster, NodeId};
use funk_proxy::listen;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tokio::net::TcpListener;

use super::printer::Printer;
use crate::arguments::HostPort;
use crate::failure::Failure;

/// Publishes the URL of this node's console, so that an open page can switch to it when its own node fails.
fn offer_console(cluster: Cluster, address: SocketAddr) {
    let ip = match address.ip().is_unspecified() {
        true => cluster.local_addr().ip(),
        false => address.ip(),
    };
    let url = format!("http://{}/console", SocketAddr::new(ip, address.port()));
    tokio::spawn(async move {
        if let Err(error) = cluster.set_endpoint("console", &url).await {
            tracing::warn!(%error, "the console cannot be offered to other nodes");
        }
    });
}

/// Upper bounds of the histograms in seconds: from requests that stay on the node to those that wait for a new owner.
const BUCKETS: [f64; 14] = [
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0,
];
/// Upper bounds of the histogram of records in each commit of entities.
const RECORD_BUCKETS: [f64; 7] = [1.0, 4.0, 16.0, 64.0, 256.0, 1_024.0, 4_096.0];
/// How often recorded durations are moved into their buckets, even if nothing scrapes the metrics.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The program's own metric, in Prometheus's text format.
fn dropped_lines(node: &NodeId) -> String {
    const NAME: &str = "funk_output_lines_dropped_total";
    let samples = crate::output::dropped()
        .map(|(stream, count)| format!("{NAME}{{node=\"{node}\",stream=\"{stream}\"}} {count}\n"));
    let samples: String = samples.collect();
    format!("# HELP {NAME} Lines that could not be written.\n# TYPE {NAME} counter\n{samples}")
}

/// A port that answers once the node has started.
pub(crate) struct Web {
    listener: TcpListener,
    address: SocketAddr,
    hosts: Vec<String>,
    metrics: PrometheusHandle,
}

impl Web {
    /// To be called before the node starts, or its metrics are not recorded.
    pub(crate) async fn bind(
        argument: &str,
        host_port: Option<&HostPort>,
        hosts: Vec<String>,
    ) -> Result<Option<Self>, Failure> {
        let Some(host_port) = host_port else {
            return Ok(None);
        };
        let (listener, address) = listen(argument, host_port).await?;
        let records = Matcher::Suffix("_records".to_owned());
        let recorder = PrometheusBuilder::new()
            .set_buckets(&BUCKETS)
            .and_then(|recorder| recorder.set_buckets_for_metric(records, &RECORD_BUCKETS));
        let metrics = recorder.and_then(PrometheusBuilder::install_recorder);
        Ok(Some(Self {
            listener,
            address,
            hosts,
            metrics: metrics.map_err(Failure::error)?,
        }))
    }

    /// Answers for as long as the process runs: a node that leaves is still watched.
    pub(crate) fn serve(self, cluster: &Cluster, lines: &Printer) {
        let hosts: Vec<&str> = self.hosts.iter().map(String::as_str).collect();
        let (metrics, kept) = (self.metrics.clone(), self.metrics);
        let node = cluster.node_id().clone();
        let render = move || metrics.render() + &dropped_lines(&node);
        let routes = funk_http::health::routes_with_metrics(cluster.clone(), &hosts, render);
        let routes = routes.route("/", get(|| async { Redirect::temporary("/console") }));
        cluster.spawn_supervised("the HTTP server for probes", async move {
            let listener = self
                .listener
                .tap_io(|socket| drop(socket.set_nodelay(true)));
            // It never returns: it retries after errors.
            let _ = axum::serve(listener, routes).await;
        });
        offer_console(cluster.clone(), self.address);
        cluster.spawn_supervised("the upkeep of metrics", async move {
            loop {
                tokio::time::sleep(UPKEEP_INTERVAL).await;
                kept.run_upkeep();
            }
        });
        lines.serves_health(self.address);
    }
}
