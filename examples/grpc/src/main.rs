//! One node. Start it with `cargo run -p funk-example-grpc 1`, and others with 2 and 3; they answer at 127.0.0.1:8081 to 8083.
use std::time::Duration;

use axum::Router;
use axum::serve::ListenerExt;
use funk::{Cluster, NodeId, Storage};
use funk_quic::{Authority, QuicConfig, QuicTransport};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let n: u16 = std::env::args().nth(1).map_or(Ok(1), |n| n.parse())?;
    let (name, address) = (format!("n{n}"), |n| ([127, 0, 0, 1], 7400 + n).into());
    let credentials = Authority::for_development()?.node_credentials(&NodeId::new(&name)?)?;
    let transport = QuicTransport::bind(address(n), credentials, QuicConfig::default())?;
    let cluster = Cluster::builder("meters", &name)
        .transport(transport)
        .storage(Storage::dir(format!("data/meters-{name}")))
        .seeds([address(1), address(2), address(3)])
        .bootstrap_expect(u16::from(n == 1)) // The first node forms the cluster, the others join it.
        .start()
        .await?;

    let app = Router::new().fallback_service(funk_example_grpc::service(&cluster));
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 8080 + n)).await?;
    let listener = listener.tap_io(|socket| drop(socket.set_nodelay(true)));
    let server = axum::serve(listener, app);
    let server = server.with_graceful_shutdown(cluster.shutdown_signal()?);
    cluster.run_server(server, Duration::from_secs(8)).await?;
    Ok(())
}
