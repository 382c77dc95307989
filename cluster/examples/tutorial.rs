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
fn a_seat_is_reserved_once_despite_faults() {
    use funk_cluster::sim::{TestCluster, check_for};

    let test = async |cluster: &TestCluster, _: &()| {
        let mut seats = Vec::new();
        while !cluster.is_healed() {
            let seat = format!("/seats/{}", seats.len());
            assert_eq!(cluster.http().post(&seat, "ann").await.status(), 201);
            seats.push(seat);
            cluster.sleep(Duration::from_millis(100)).await;
        }
        for seat in seats {
            assert_eq!(cluster.http().post(&seat, "bob").await.status(), 409);
        }
        cluster.skip(Duration::from_secs(30)).await;
        assert_eq!(cluster.http().post("/seats/0", "bob").await.status(), 201);
    };
    check_for(Duration::from_secs(15), || (), |_| app(), test);
}
