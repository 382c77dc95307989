//! Shops keep their open orders in a map, a job ships them, messages tell the courier, and clients follow the courier's log.
//!
//! `cargo run -p funk-state --example orders 1`, with the store that the variable `STORE` names: `log` or a PostgreSQL URL. Then
//! `curl -N 127.0.0.1:8081/couriers/post` and `curl -d tea 127.0.0.1:8081/shops/corner`.
use std::time::Duration;

use axum::routing::{get, post};
use axum::{Router, serve::ListenerExt};
use funk::runtime::Environment;
use funk::typed::Message;
use funk_http::{ShardLayer, key};
use funk_state::{BoxError, Entities, Entity, Follow, Items, Job, Kind, Log, Map, Snapshot};
use serde::{Deserialize, Serialize};

const OPEN: Map<Order> = Map::new("open");
const PARCELS: Log<Order> = Log::new("parcels");
const SHIPPING: &str = "shipping";
const PACKING_TIME: Duration = Duration::from_millis(50);
const ORDERS_PER_CART: usize = 20;

#[derive(Default, Serialize, Deserialize)]
struct Shop {
    orders: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Courier {}

#[derive(Serialize, Deserialize)]
struct Order {
    shop: String,
    number: u64,
    item: String,
}

impl Message for Order {
    type Reply = ();
}

async fn order(mut shop: Entity<Shop>, item: String) -> String {
    shop.orders += 1;
    let order = Order {
        shop: String::from_utf8_lossy(shop.key()).into_owned(),
        number: shop.orders,
        item,
    };
    OPEN.put(&mut shop, order.number.to_be_bytes(), &order);
    if !shop.has_job(SHIPPING) {
        shop.start_job(SHIPPING);
    }
    order.number.to_string()
}

/// The shop takes new orders while this packs.
async fn ship(job: Job<Shop>) -> Result<(), BoxError> {
    loop {
        let cart = OPEN
            .range(&job.snapshot().await?, Items::all(), ORDERS_PER_CART)
            .await?;
        Environment::current().sleep(PACKING_TIME).await;
        let is_done = job.update(async |mut shop| {
            for (number, order) in cart {
                OPEN.delete(&mut shop, number);
                shop.send("post", order);
            }
            // In this commit, or an order could rely on a job that is about to return.
            Ok(OPEN.len(&shop).await? == 0 && shop.cancel_job(SHIPPING))
        });
        if is_done.await? {
            return Ok(());
        }
    }
}

async fn collect(mut courier: Entity<Courier>, order: Order) {
    PARCELS.append(&mut courier, &order);
}

async fn track(courier: Snapshot<Courier>) -> Follow {
    PARCELS.follow(&courier)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt()
        .with_env_filter("warn,openraft=error")
        .init();
    let n: u16 = std::env::args().nth(1).map_or(Ok(1), |n| n.parse())?;
    let entities = Entities::builder()
        .kind(Kind::new("shop").on_job(ship))
        .kind(Kind::new("courier").on(collect))
        .store_url(&std::env::var("STORE").unwrap_or("log".to_owned()))?
        .build();
    let node = funk_config::local_node(n)?;
    let timeout = node.shutdown_timeout();
    let cluster = node.start(|builder| entities.install(builder)).await?;

    let routes = Router::new()
        .route("/shops/{shop}", post(order))
        .route("/couriers/{courier}", get(track));
    let layer = ShardLayer::new(cluster.clone(), key::path_segment(1));
    let service = entities.behind(layer, routes).into_make_service();
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 8080 + n)).await?;
    let listener = listener.tap_io(|socket| drop(socket.set_nodelay(true)));
    let server = axum::serve(listener, service).with_graceful_shutdown(cluster.shutdown_signal()?);
    cluster.run_server(server, timeout).await?;
    Ok(())
}
