//! Carts over HTTP. Any node can be asked; the one that owns the cart responds.
use axum::{Json, Router, routing::get, serve::ListenerExt};
use funk_http::{ShardLayer, key};
use funk_state::{Entities, Entity, Kind};

#[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
struct Cart {
    items: Vec<String>,
}

async fn read(cart: Entity<Cart>) -> Json<Cart> {
    Json(cart.clone())
}

async fn add(mut cart: Entity<Cart>, item: String) -> Json<Cart> {
    cart.items.push(item); // One request at a time has the cart.
    Json(cart.clone()) // Sent once the change is durable.
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let n: u16 = std::env::args().nth(1).map_or(Ok(1), |n| n.parse())?;
    let entities = Entities::builder().kind(Kind::<Cart>::new("cart")).build();
    let node = funk_config::local_node(n)?; // Port 7400 + n, and the directory data/nN.
    let timeout = node.shutdown_timeout();
    let cluster = node.start(|builder| entities.install(builder)).await?;

    let routes = Router::new().route("/carts/{user}", get(read).post(add));
    let by_user = ShardLayer::new(cluster.clone(), key::path_segment(1));
    let shop = entities.behind(by_user, routes).into_make_service();
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 8080 + n)).await?;
    let listener = listener.tap_io(|socket| drop(socket.set_nodelay(true)));
    let server = axum::serve(listener, shop).with_graceful_shutdown(cluster.shutdown_signal()?);
    cluster.run_server(server, timeout).await?;
    Ok(())
}
