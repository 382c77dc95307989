//! One node, which makes a call each second. Start it with `cargo run -p funk-example-opentelemetry 1`, and others with 2 and 3.
//!
//! The traces go to a collector at localhost:4317, such as Jaeger, or where `OTEL_EXPORTER_OTLP_ENDPOINT` says.
#![allow(
    clippy::disallowed_methods,
    reason = "the calls come from outside the node"
)]

use std::time::Duration;

use funk::{Cluster, NodeId, Request, Storage};
use funk_example_opentelemetry::{HandOn, export_to};
use funk_quic::{Authority, QuicConfig, QuicTransport};
use opentelemetry_otlp::SpanExporter;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SdkTracerProvider;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let n: u16 = std::env::args().nth(1).map_or(Ok(1), |n| n.parse())?;
    let (name, address) = (format!("n{n}"), |n| ([127, 0, 0, 1], 7400 + n).into());
    let provider = SdkTracerProvider::builder()
        .with_batch_exporter(SpanExporter::builder().with_tonic().build()?)
        .with_resource(Resource::builder().with_service_name(name.clone()).build())
        .build();
    export_to(&provider);

    let credentials = Authority::for_development()?.node_credentials(&NodeId::new(&name)?)?;
    let transport = QuicTransport::bind(address(n), credentials, QuicConfig::default())?;
    let cluster = Cluster::builder("traced", &name)
        .transport(transport)
        .service(HandOn)
        .storage(Storage::dir(format!("data/traced-{name}")))
        .seeds([address(1), address(2), address(3)])
        .bootstrap_expect(u16::from(n == 1)) // The first node forms the cluster, the others join it.
        .start()
        .await?;

    let calls = async {
        loop {
            if let Err(error) = cluster.call(Request::key("ann", "ben cleo")).await {
                eprintln!("{error}");
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        () = cluster.shutdown_signal()? => {}
        () = calls => {}
    }
    cluster.shutdown(Duration::from_secs(8)).await;
    provider.shutdown()?;
    Ok(())
}
