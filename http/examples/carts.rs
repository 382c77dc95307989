//! Carts over HTTP. Any node can be asked; the one that owns the cart answers.
use std::time::Duration;

use axum::serve::ListenerExt;
use axum::{Router, extract::Path, extract::State, http::StatusCode, routing::get};
use funk::{Cluster, FencedDir, FencedError, NodeId, Storage};
use funk_http::{Shard, ShardLayer, key};
use funk_quic::{Authority, QuicConfig, QuicTransport};
use tower::Layer;

type Reply = Result<Vec<u8>, (StatusCode, String)>;

fn failed(error: FencedError) -> (StatusCode, String) {
    (StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}

async fn read(State(carts): State<FencedDir>, Path(user): Path<String>, shard: Shard) -> Reply {
    let cart = carts.read(&user, shard.epoch()).await;
    cart.map(Option::unwrap_or_default).map_err(failed)
}

// The folder rejects the token of an owner that was suspended and has lost the cart meanwhile.
// It does not serialize one owner's requests: to read, change and write a cart, hold a lock throughout.
async fn replace(carts: State<FencedDir>, user: Path<String>, shard: Shard, cart: String) -> Reply {
    let written = carts.write(&user, shard.epoch(), cart.clone()).await;
    written.map(|()| cart.into()).map_err(failed)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let n: u16 = std::env::args().nth(1).map_or(Ok(1), |n| n.parse())?;
    let (name, address) = (format!("n{n}"), |n| ([127, 0, 0, 1], 7400 + n).into());
    let credentials = Authority::for_development()?.node_credentials(&NodeId::new(&name)?)?;
    let transport = QuicTransport::bind(address(n), credentials, QuicConfig::default())?;
    let cluster = Cluster::builder("shop", &name)
        .transport(transport)
        .storage(Storage::dir(format!("data/shop-{name}")))
        .seeds([address(1), address(2), address(3)])
        .bootstrap_expect(u16::from(n == 1)) // The first node forms the cluster, the others join it.
        .start()
        .await?;

    let carts = Router::new().route("/carts/{user}", get(read).put(replace));
    let carts = carts.with_state(FencedDir::open("carts")?);
    let carts = ShardLayer::new(cluster.clone(), key::path_segment(1)).layer(carts);
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 8080 + n)).await?;
    let listener = listener.tap_io(|socket| drop(socket.set_nodelay(true)));
    let stop = cluster.shutdown_signal()?;
    let server = axum::serve(listener, carts.into_make_service()).with_graceful_shutdown(stop);
    cluster.run_server(server, Duration::from_secs(8)).await?;
    Ok(())
}
