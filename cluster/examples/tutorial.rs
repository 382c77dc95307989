//! Seat reservations that expire unless they are paid.
use std::time::Duration;

use axum::{Json, Router, http::StatusCode, routing::get, routing::post};
use funk_cluster::{App, BoxError, Entity, Kind, key};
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

fn app() -> App {
    let routes = Router::new()
        .route("/seats/{seat}", get(read).post(reserve))
        .route("/seats/{seat}/pay", post(pay));
    App::new(key::path_segment(1), routes).kind(seats())
}

#[tokio::main]
async fn main() -> std::process::ExitCode {
    app().run().await
}

#[tokio::test(start_paused = true)]
async fn a_reservation_expires() {
    let app = app().test().await;
    assert_eq!(app.post("/seats/7a", "ann").await.status(), 201);
    assert_eq!(app.post("/seats/7a", "bob").await.status(), 409);
    app.advance(Duration::from_secs(30)).await;
    assert_eq!(app.post("/seats/7a", "bob").await.status(), 201);
}

#[test]
fn a_seat_has_one_holder_until_the_reservation_expires() -> funk_cluster::sim::Result {
    use funk_cluster::sim::{SimCluster, SimulationConfig};
    use funk_cluster::store::{SimulatedStore, StoreFaults};
    use funk_cluster::{Entities, EntityClient, Message};

    #[derive(Serialize, Deserialize)]
    struct Reserve(String);

    impl Message for Reserve {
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
