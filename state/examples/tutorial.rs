//! Seat reservations that expire unless they are paid.
use std::time::Duration;

use axum::{Json, Router, http::StatusCode, routing::get, routing::post, serve::ListenerExt};
use funk_http::{ShardLayer, key};
use funk_state::{BoxError, Entities, Entity, Kind};
use serde::{Deserialize, Serialize};

#[derive(Default, Clone, Serialize, Deserialize)]
struct Seat {
    holder: Option<String>,
    is_paid: bool,
}

async fn read(seat: Entity<Seat>) -> Json<Seat> {
    Json(seat.clone())
}

/// Returns whether the seat was free.
fn hold(seat: &mut Entity<Seat>, name: String) -> bool {
    let is_free = seat.holder.is_none();
    if is_free {
        seat.holder = Some(name);
        seat.set_timer("expire", Duration::from_secs(30));
    }
    is_free
}

async fn reserve(mut seat: Entity<Seat>, name: String) -> StatusCode {
    match hold(&mut seat, name) {
        true => StatusCode::CREATED,
        false => StatusCode::CONFLICT,
    }
}

async fn pay(mut seat: Entity<Seat>, name: String) -> StatusCode {
    if seat.holder != Some(name) {
        return StatusCode::CONFLICT;
    }
    seat.is_paid = true;
    seat.cancel_timer("expire");
    StatusCode::OK
}

async fn expire(mut seat: Entity<Seat>, _timer: String) -> Result<(), BoxError> {
    seat.delete();
    Ok(())
}

fn seats() -> Kind<Seat> {
    Kind::new("seat").on_timer(expire)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt()
        .with_env_filter("warn,openraft=error")
        .init();
    let n: u16 = std::env::args().nth(1).map_or(Ok(1), |n| n.parse())?;
    let store = std::env::var("STORE").unwrap_or("log".to_owned());
    let entities = Entities::builder().kind(seats()).store_url(&store)?.build();
    let node = funk_config::local_node(n)?;
    let timeout = node.shutdown_timeout();
    let cluster = node.start(|builder| entities.install(builder)).await?;

    let routes = Router::new().route("/seats/{seat}", get(read).post(reserve));
    let routes = routes.route("/seats/{seat}/pay", post(pay));
    let by_seat = ShardLayer::new(cluster.clone(), key::path_segment(1));
    let seats = entities.behind(by_seat, routes).into_make_service();
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 8080 + n)).await?;
    let listener = listener.tap_io(|socket| drop(socket.set_nodelay(true)));
    let server = axum::serve(listener, seats).with_graceful_shutdown(cluster.shutdown_signal()?);
    cluster.run_server(server, timeout).await?;
    Ok(())
}

#[test]
fn a_seat_has_one_holder_until_the_reservation_expires() -> funk_sim::Result {
    use funk_sim::{SimCluster, SimulationConfig};
    use funk_state::EntityClient;
    use funk_state::store::{SimulatedStore, StoreFaults};

    #[derive(Serialize, Deserialize)]
    struct Reserve(String);

    impl funk::typed::Message for Reserve {
        type Reply = bool;
    }

    let seed = 1;
    let store = SimulatedStore::new(StoreFaults::unreliable());
    let mut sim = SimCluster::new(&SimulationConfig::new(seed), move |builder, _| {
        let seats = seats().on(async |mut seat, Reserve(name)| hold(&mut seat, name));
        let entities = Entities::builder().kind(seats).store(store.clone()).build();
        entities.install(builder.bootstrap_expect(3))
    });
    let nodes = sim.start_many(3);
    let timeout = Duration::from_secs(10);
    let reserve = |sim: &mut SimCluster, name: &str| {
        sim.run_until_operational(timeout)?;
        let message = Reserve(name.to_owned());
        sim.ask(&nodes[0], timeout, |node| {
            EntityClient::from(node).ask("7a", message).into_future()
        })
    };

    assert_eq!(reserve(&mut sim, "ann")?, Some(Ok(true)));
    sim.random_faults(seed, Duration::from_secs(5)); // Crashes, pauses and partitions.
    sim.run_for(Duration::from_secs(10))?;
    assert_eq!(reserve(&mut sim, "bob")?, Some(Ok(false)));
    sim.run_for(Duration::from_secs(21))?;
    assert_eq!(reserve(&mut sim, "bob")?, Some(Ok(true)));
    Ok(())
}
