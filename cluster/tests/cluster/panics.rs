//! A panic that the node survives still fails an `App::test`.

use std::time::Duration;

use axum::Router;
use axum::routing::get;
use funk_cluster::{App, BoxError, Entity, Job, Kind, Message, TestApp, key};

const SECOND: Duration = Duration::from_secs(1);

#[derive(serde::Serialize, serde::Deserialize)]
struct Fail;

impl Message for Fail {
    type Reply = ();
}

async fn start() -> TestApp {
    async fn timer(_: Entity<u64>, _: String) -> Result<(), BoxError> {
        panic!("in a timer")
    }
    async fn job(_: Job<u64>) -> Result<(), BoxError> {
        panic!("in a job")
    }
    let set_timer = async |mut entity: Entity<u64>| entity.set_timer("t", SECOND);
    let start_job = async |mut entity: Entity<u64>| entity.start_job("j");
    let routes = Router::new()
        .route(
            "/handler/{key}",
            get(async || -> () { panic!("in a handler") }),
        )
        .route("/timer/{key}", get(set_timer))
        .route("/job/{key}", get(start_job));
    let kind = Kind::new("kind").on_timer(timer).on_job(job);
    let kind = kind.on(async |_, Fail| panic!("in a message"));
    App::new(key::path_segment(1), routes)
        .kind(kind)
        .test()
        .await
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "a task of n1 panicked: in a handler")]
async fn in_a_handler() {
    let app = start().await;
    app.allow_panics("in a timer");
    app.get("/handler/a").await;
    std::mem::forget(app); // The request itself must report it.
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "a task of n1 panicked: in a timer")]
async fn in_a_timer() {
    let app = start().await;
    app.get("/timer/a").await;
    app.advance(SECOND * 2).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "a task of n1 panicked: in a job")]
async fn in_a_job() {
    let app = start().await;
    app.get("/job/a").await;
    app.advance(SECOND).await;
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "a task of n1 panicked: in a message")]
async fn after_the_last_call_of_the_test_app() {
    let app = start().await;
    let _ = app.client().ask("a", Fail).await;
}
