//! An order reserves its item, waits for a payment or a timeout, and ships or releases it. An index finds the unpaid orders.
//!
//! `cargo run -p funk-state --example orders 1`, with the store that the variable `STORE` names: `log` or a PostgreSQL URL. Then:
//!
//! ```sh
//! curl --json '{"item": "tea", "seconds_to_pay": 60}' 127.0.0.1:8081/orders/17
//! curl 127.0.0.1:8081/unpaid                          # /unpaid?NEXT has the next page
//! curl -d card 127.0.0.1:8081/orders/17/payment
//! curl 127.0.0.1:8081/warehouses/main
//! curl -N 127.0.0.1:8081/couriers/post                # follows the parcels
//! ```
use std::time::Duration;

use axum::extract::{RawQuery, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router, serve::ListenerExt};
use funk::typed::Message;
use funk_http::{ShardLayer, key};
use funk_state::{
    BoxError, Entities, Entity, EntityClient, Error, Follow, Index, Job, Kind, Log, Map, Snapshot,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const BY_STATUS: Index = Index::new("order", "status");
const HOLDS: Map<Parcel> = Map::new("holds");
const PARCELS: Log<Parcel> = Log::new("parcels");
const PAGE_SIZE: usize = 20;

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
enum Status {
    #[default]
    Unpaid,
    Paid,
    Shipped,
    Expired,
}

#[derive(Default, Serialize, Deserialize)]
struct Order {
    item: String,
    seconds_to_pay: u64,
    #[serde(default)]
    status: Status,
}

async fn place(mut order: Entity<Order>, Json(new): Json<Order>) -> StatusCode {
    if order.exists() {
        return StatusCode::CONFLICT;
    }
    (order.item, order.seconds_to_pay) = (new.item, new.seconds_to_pay);
    order.start_job("fulfil");
    StatusCode::OK
}

/// Starts again from its first line after a crash and after the wait. A step that has a result then returns that.
async fn fulfil(job: Job<Order>) -> Result<(), BoxError> {
    let Order {
        item,
        seconds_to_pay,
        ..
    } = job.snapshot().await?.into_inner();
    let order = String::from_utf8_lossy(job.key()).into_owned();
    let reserve = Reserve(Parcel { order, item });
    let reserve = async |id: String| job.ask("main", reserve).idempotency_key(id).await;
    let hold = job.step("reserve", reserve).await?;
    let timeout = Duration::from_secs(seconds_to_pay);
    let (step, message, status) = match job.wait_for::<String>("payment", timeout).await? {
        Some(_) => ("ship", Settle::Ship(hold), Status::Shipped),
        None => ("release", Settle::Release(hold), Status::Expired),
    };
    let settle = async |id: String| job.ask("main", message).idempotency_key(id).await?;
    job.step(step, settle).await?;
    let close = job.update_once("close", |order| {
        order.status = status;
        Ok(())
    });
    close.await
}

/// Responds with whether the payment is accepted. One that comes too late, or after another, is to be refunded.
async fn pay(mut order: Entity<Order>, method: String) -> Result<Json<bool>, Error> {
    let is_accepted = order
        .signal_job("fulfil", "payment", &method)
        .await?
        .is_accepted();
    if is_accepted {
        order.status = Status::Paid;
    }
    Ok(Json(is_accepted))
}

/// It has no key, so any node responds.
async fn unpaid(
    State(client): State<EntityClient>,
    RawQuery(cursor): RawQuery,
) -> Result<Json<Value>, Error> {
    let query = client.find(BY_STATUS).equal(Status::Unpaid);
    let page = query.limit(PAGE_SIZE).cursor(cursor).await?;
    let orders = Vec::from_iter(page.keys().map(|key| String::from_utf8_lossy(key)));
    Ok(Json(json!({ "orders": orders, "next": page.next })))
}

/// It stands for an outside service, which recognises a repeated request only by its idempotency key.
#[derive(Default, Serialize, Deserialize)]
struct Warehouse {
    reserved: u64,
    shipped: u64,
    released: u64,
}

#[derive(Serialize, Deserialize)]
struct Reserve(Parcel);

impl Message for Reserve {
    /// The number of the hold.
    type Reply = u64;
}

#[derive(Serialize, Deserialize)]
enum Settle {
    Ship(u64),
    Release(u64),
}

impl Message for Settle {
    type Reply = Result<(), Error>;
}

async fn reserve(mut warehouse: Entity<Warehouse>, Reserve(parcel): Reserve) -> u64 {
    warehouse.reserved += 1;
    let hold = warehouse.reserved;
    HOLDS.put(&mut warehouse, hold.to_be_bytes(), &parcel);
    hold
}

async fn settle(mut warehouse: Entity<Warehouse>, message: Settle) -> Result<(), Error> {
    let (Settle::Ship(hold) | Settle::Release(hold)) = message;
    match (message, HOLDS.get(&warehouse, hold.to_be_bytes()).await?) {
        (Settle::Ship(_), Some(parcel)) => {
            warehouse.shipped += 1;
            warehouse.send("post", parcel);
        }
        _ => warehouse.released += 1,
    }
    HOLDS.delete(&mut warehouse, hold.to_be_bytes());
    Ok(())
}

async fn stock(warehouse: Snapshot<Warehouse>) -> Json<Warehouse> {
    Json(warehouse.into_inner())
}

#[derive(Default, Serialize, Deserialize)]
struct Courier {}

#[derive(Serialize, Deserialize)]
struct Parcel {
    order: String,
    item: String,
}

impl Message for Parcel {
    type Reply = ();
}

async fn collect(mut courier: Entity<Courier>, parcel: Parcel) {
    PARCELS.append(&mut courier, &parcel);
}

async fn track(courier: Snapshot<Courier>) -> Follow {
    // Anyone may read this log, and curl does not reconnect.
    PARCELS.follow(&courier).max_age(Duration::from_secs(3600))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt()
        .with_env_filter("warn,openraft=error")
        .init();
    let n: u16 = std::env::args().nth(1).map_or(Ok(1), |n| n.parse())?;
    let orders = Kind::<Order>::new("order").index(BY_STATUS, |order| [order.status]);
    let entities = Entities::builder()
        .kind(orders.strict_jobs().job("fulfil", fulfil))
        .kind(Kind::new("warehouse").on(reserve).on(settle))
        .kind(Kind::new("courier").on(collect))
        .store_url(&std::env::var("STORE").unwrap_or("log".to_owned()))?
        .build();
    let node = funk_config::local_node(n)?;
    let timeout = node.shutdown_timeout();
    let cluster = node.start(|builder| entities.install(builder)).await?;

    let routes = Router::new()
        .route("/orders/{order}", post(place))
        .route("/orders/{order}/payment", post(pay))
        .route("/unpaid", get(unpaid))
        .route("/warehouses/{warehouse}", get(stock))
        .route("/couriers/{courier}", get(track))
        .with_state(EntityClient::from(cluster.clone()));
    let layer = ShardLayer::new(cluster.clone(), key::path_segment(1));
    let service = entities.behind(layer, routes).into_make_service();
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 8080 + n)).await?;
    let listener = listener.tap_io(|socket| drop(socket.set_nodelay(true)));
    let server = axum::serve(listener, service).with_graceful_shutdown(cluster.shutdown_signal()?);
    cluster.run_server(server, timeout).await?;
    Ok(())
}
