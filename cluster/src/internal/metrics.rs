//! The recorder of metrics, and their route for Prometheus.

use std::time::Duration;

use axum::Router;
use funk::runtime::Environment;
use funk::{Cluster, NodeId};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};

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
    let samples = super::output::dropped()
        .map(|(stream, count)| format!("{NAME}{{node=\"{node}\",stream=\"{stream}\"}} {count}\n"));
    let samples: String = samples.collect();
    format!("# HELP {NAME} Lines that could not be written.\n# TYPE {NAME} counter\n{samples}")
}

pub(super) struct Metrics(PrometheusHandle);

impl Metrics {
    /// Returns `None` if the program has a recorder of its own, which then gets the node's metrics.
    pub(super) fn install() -> Option<Self> {
        let records = Matcher::Suffix("_records".to_owned());
        let recorder = PrometheusBuilder::new()
            .set_buckets(&BUCKETS)
            .and_then(|recorder| recorder.set_buckets_for_metric(records, &RECORD_BUCKETS));
        let recorder = recorder.expect("the buckets are not empty");
        recorder.install_recorder().ok().map(Self)
    }

    /// The probes, and `/metrics`.
    pub(super) fn routes(self, cluster: &Cluster, hosts: &[&str]) -> Router {
        let (recorder, node) = (self.0.clone(), cluster.node_id().clone());
        cluster.spawn_supervised("the upkeep of metrics", async move {
            loop {
                Environment::current().sleep(UPKEEP_INTERVAL).await;
                self.0.run_upkeep();
            }
        });
        let render = move || recorder.render() + &dropped_lines(&node);
        funk_http::health::routes_with_metrics(cluster.clone(), hosts, render)
    }
}
