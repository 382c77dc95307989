//! Counters over HTTP, in the store that the variable `STORE` names: `log` or a PostgreSQL URL.
//!
//! `cargo run -p funk-state --example counters 1`, then `curl -X POST 127.0.0.1:8081/counters/apples`.
use axum::{Router, routing::get, serve::ListenerExt};
use funk_http::{ShardLayer, key};
use funk_state::{Entities, Entity, Kind};

async fn read(counter: Entity<u64>) -> String {
    counter.to_string()
}

async fn increment(mut counter: Entity<u64>) -> String {
    *counter += 1;
    counter.to_string()
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt()
        .with_env_filter("warn,openraft=error,funk_state=info")
        .init();
    let n: u16 = std::env::args().nth(1).map_or(Ok(1), |n| n.parse())?;
    let store = std::env::var("STORE").unwrap_or("log".to_owned());
    let entities = Entities::builder().kind(Kind::<u64>::new("counter"));
    let entities = entities.store_url(&store)?.memory_budget(64 << 20).build();
    let node = funk_config::local_node(n)?;
    let timeout = node.shutdown_timeout();
    let cluster = node.start(|builder| entities.install(builder)).await?;

    let routes = Router::new().route("/counters/{key}", get(read).post(increment));
    let layer = ShardLayer::new(cluster.clone(), key::path_segment(1));
    let counters = entities.behind(layer, routes).into_make_service();
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 8080 + n)).await?;
    let listener = listener.tap_io(|socket| drop(socket.set_nodelay(true)));
    let server = axum::serve(listener, counters).with_graceful_shutdown(cluster.shutdown_signal()?);
    cluster.run_server(server, timeout).await?;
    Ok(())
}
