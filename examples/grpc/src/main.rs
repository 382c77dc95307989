//! One node. Start it with `cargo run -p funk-example-grpc 1`, and others with 2 and 3; they answer at 127.0.0.1:8081 to 8083.
use std::time::Duration;

use axum::Router;
use funk::{Cluster, NodeId};
use funk_quic::{Authority, QuicConfig, QuicTransport};
use tokio::time::timeout;

#[tokio::main]
#[allow(clippy::disallowed_methods, reason = "this is not simulated")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let n: u16 = std::env::args().nth(1).map_or(Ok(1), |n| n.parse())?;
    let (name, address) = (format!("n{n}"), |n| ([127, 0, 0, 1], 7400 + n).into());
    let credentials = Authority::for_development()?.node_credentials(&NodeId::new(&name)?)?;
    let transport = QuicTransport::bind(address(n), credentials, QuicConfig::default())?;
    let cluster = Cluster::builder("meters", &name)
        .transport(transport)
        .seeds([address(1), address(2), address(3)])
        .bootstrap_expect(u16::from(n == 1)) // The first node forms the cluster, the others join it.
        .start()
        .await?;

    let app = Router::new().fallback_service(funk_example_grpc::service(&cluster));
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 8080 + n)).await?;
    let (signal, stop) = (cluster.shutdown_signal()?, cluster.shutdown_signal()?);
    let server = axum::serve(listener, app).with_graceful_shutdown(stop);
    let mut server = tokio::spawn(server.into_future());
    signal.await;
    // Short calls end by themselves. Streams end only when the node shuts down, so that must not wait for them.
    let has_streams = timeout(Duration::from_secs(1), &mut server).await.is_err();
    cluster.shutdown(Duration::from_secs(7)).await;
    if has_streams {
        // Their clients have yet to hear of the end.
        let _ = timeout(Duration::from_secs(1), server).await;
    }
    Ok(())
}
