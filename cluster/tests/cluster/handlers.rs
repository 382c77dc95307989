//! `App::test`.

use std::time::Duration;

use axum::Router;
use axum::http::Request;
use axum::routing::{get, post};
use funk_cluster::{
    App, BoxError, Entity, EntityClient, GiveUp, Job, JobFunction, Kind, Message, key,
};

const SECOND: Duration = Duration::from_secs(1);

#[derive(serde::Serialize, serde::Deserialize)]
struct Add(u64);

impl Message for Add {
    type Reply = u64;
}

async fn add(mut counter: Entity<u64>, Add(n): Add) -> u64 {
    *counter += n;
    *counter
}

/// Changes another key: a request for the timer's own key would fire it anyway.
async fn ring(counter: Entity<u64>, _: String) -> Result<(), BoxError> {
    counter.ask("rings", Add(1)).await?;
    Ok(())
}

async fn set_alarm(mut counter: Entity<u64>, seconds: axum::Json<u32>) {
    counter.set_timer("ring", SECOND * seconds.0);
}

async fn fail() {
    panic!("a bug in the handler");
}

fn app() -> App {
    let app = App::from_fn(key::path_segment(1), |cluster| {
        let client = EntityClient::from(cluster);
        let rings = async move || client.ask("rings", Add(0)).await.unwrap().to_string();
        let increment = async |counter| add(counter, Add(1)).await.to_string();
        Router::new()
            .route("/rings", get(rings))
            .route("/alarms/{key}", post(set_alarm))
            .route("/counters/{key}", post(increment))
            .route("/hang/{key}", get(std::future::pending::<()>))
            .route("/fail/{key}", get(fail))
    });
    app.kind(Kind::new("counter").on(add).on_timer(ring))
}

#[tokio::test(start_paused = true)]
async fn a_timer_fires_when_the_test_has_advanced_to_it() {
    for seconds in [5, 100, 365 * 86_400] {
        let app = app().test().await;
        assert_eq!(
            app.post("/alarms/a", seconds.to_string()).await.status(),
            200
        );
        let start = app.now();
        app.advance(SECOND * (seconds - 1)).await;
        assert_eq!(app.now(), start + SECOND * (seconds - 1));
        assert_eq!(app.get("/rings").await.body(), "0");
        app.advance(SECOND * 2).await;
        assert_eq!(app.client().ask("rings", Add(0)).await, Ok(1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_timer_in_the_skipped_time_fires() {
    let app = app().test().await;
    app.post("/alarms/a", "3600").await;
    app.advance(SECOND * 7_200).await;
    assert_eq!(app.get("/rings").await.body(), "1");
}

#[tokio::test(start_paused = true)]
async fn the_settings_of_entities_layer_and_node_apply() {
    let app = app()
        .entities(|entities| entities.keep_idempotency_keys(SECOND * 5))
        .shard_layer(|layer| layer.deadline(SECOND * 2))
        .node(|node| node.shards(1));
    let app = app.test().await;
    let request = || {
        Request::post("/counters/a")
            .header("idempotency-key", "7")
            .body("")
            .unwrap()
    };
    assert_eq!(app.send(request()).await.headers()["funk-shard"], "0");
    assert_eq!(app.send(request()).await.body(), "1");
    app.advance(SECOND * 120).await;
    assert_eq!(app.send(request()).await.body(), "2");
    let start = app.now();
    assert!(app.get("/hang/a").await.status().is_server_error());
    assert!(app.now() < start + SECOND * 10);
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_panics_responds_with_500() {
    let app = app().test().await;
    app.allow_panics("a bug in the handler");
    assert_eq!(app.get("/fail/a").await.status(), 500);
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "no routes")]
async fn a_panic_during_the_start_fails_the_test() {
    App::from_fn(key::path_segment(1), |_| panic!("no routes"))
        .test()
        .await;
}

/// Compiles only if a program can spawn its `App`.
fn _run_is_send(app: App) -> impl Send {
    app.run()
}

#[tokio::test(start_paused = true)]
async fn a_route_can_return_the_error_of_a_run() {
    const CHECK: JobFunction<String, String> = JobFunction::new("page", "check");
    async fn check(job: Job<()>, text: String) -> Result<String, BoxError> {
        if text == "slow" {
            job.sleep("pause", SECOND * 3600).await?;
        }
        Err(GiveUp::new("the password is wrong").into())
    }
    let app = App::from_fn(key::path_segment(1), |cluster| {
        let client = EntityClient::from(cluster);
        let asker = client.clone();
        let run = |text: String| async move { client.run(CHECK, "a", &text).await };
        let result = || async move { asker.run_result(CHECK, "a", "unknown", SECOND).await };
        Router::new().route("/run", post(run).get(result))
    });
    let app = app.kind(Kind::new("page").function(CHECK, check));
    let app = app.test().await;
    let failed = app.post("/run", "wrong").await;
    assert_eq!(failed.status(), 500);
    assert!(!failed.body().contains("password"), "{failed:?}");
    assert_eq!(app.post("/run", "slow").await.status(), 504);
    assert_eq!(app.get("/run").await.status(), 404);
}
