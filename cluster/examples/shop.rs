//! Carts over HTTP. Any node can be asked; the one that owns the cart responds.
use axum::{Json, Router, routing::get};
use funk_cluster::{App, Entity, Kind, key};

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

fn shop() -> App {
    let routes = Router::new().route("/carts/{user}", get(read).post(add));
    let user = key::path_segment(1); // Segment 0 is "carts".
    App::new(user, routes).kind(Kind::<Cart>::new("cart"))
}

#[tokio::main]
async fn main() -> std::process::ExitCode {
    shop().run().await // Settings from FUNK_*, logging, probes, graceful shutdown.
}

#[tokio::test(start_paused = true)]
async fn a_cart_keeps_its_items() {
    let shop = shop().test().await;
    shop.post("/carts/ann", "figs").await;
    shop.advance(std::time::Duration::from_secs(3600)).await;
    assert_eq!(shop.get("/carts/ann").await.body(), r#"{"items":["figs"]}"#);
}
