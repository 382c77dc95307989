//! An `App` whose handlers share a small pool, such as that of a database.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use funk_cluster::{App, key};
use futures_util::future::join_all;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

const WORK: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_secs(3);

/// Also returns how many handlers were called.
fn app(workers: usize, work: Duration) -> (App, Arc<AtomicUsize>) {
    let (pool, calls) = (
        Arc::new(Semaphore::new(workers)),
        Arc::<AtomicUsize>::default(),
    );
    let count = calls.clone();
    let handler = async move || {
        count.fetch_add(1, Relaxed);
        let _worker = pool.acquire().await;
        sleep(work).await;
    };
    let routes = Router::new().route("/work/{key}", post(handler));
    (App::new(key::path_segment(1), routes), calls)
}

/// Sends requests at intervals. The status is 0 if a client gives up.
async fn statuses(app: App, count: u32, interval: Duration, patience: Duration) -> Vec<u16> {
    let app = &app.test().await;
    let request = |n| async move {
        sleep(interval * n).await;
        let response = timeout(patience, app.post(&format!("/work/{n}"), "")).await;
        response.map_or(0, |response| response.status().as_u16())
    };
    join_all((0..count).map(request)).await
}

fn count(statuses: &[u16], wanted: u16) -> usize {
    statuses.iter().filter(|status| **status == wanted).count()
}

#[tokio::test(start_paused = true)]
async fn at_three_times_the_capacity_the_excess_is_shed_and_the_rest_served_in_time() {
    const CAPACITY: usize = 300;
    let (shedding, calls) = app(2, WORK);
    let shedding = statuses(shedding, 3 * CAPACITY as u32, WORK / 6, PATIENCE).await;
    assert!(count(&shedding, 200) >= CAPACITY * 4 / 5);
    assert!(count(&shedding, 503) >= CAPACITY);
    assert!(calls.load(Relaxed) <= shedding.len() - count(&shedding, 503));

    let plain = app(2, WORK)
        .0
        .shard_layer(|layer| layer.queue_timeout(None));
    let plain = statuses(plain, 3 * CAPACITY as u32, WORK / 6, PATIENCE).await;
    assert!(count(&plain, 200) < CAPACITY / 2 && count(&plain, 503) == 0);
}

#[tokio::test(start_paused = true)]
async fn a_request_whose_client_has_left_the_queue_is_dropped() {
    let (app, calls) = app(1, WORK);
    statuses(app, 200, Duration::ZERO, WORK * 5 / 2).await;
    assert!(calls.load(Relaxed) < 50);
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_slow_requests_is_not_limited() {
    let (app, _) = app(1_000, 50 * WORK);
    let statuses = statuses(app, 500, Duration::ZERO, 60 * WORK).await;
    assert_eq!(count(&statuses, 200), 500);
}
