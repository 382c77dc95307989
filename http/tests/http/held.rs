//! Requests that are held while the lease is out (rule S6b).

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request as AxumRequest, State};
use axum::routing::post;
use funk_http::internal::proxy::Holding;
use funk_http::{Body, Shard};
use http::{Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::BodyExt;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::managed::{open_body, without_quorum};
use crate::world::{World, body, simulate, text};

const SECOND: Duration = Duration::from_secs(1);

/// What the handlers have done.
type Steps = Arc<Mutex<Vec<&'static str>>>;

async fn work(State(steps): State<Steps>) {
    steps.lock().unwrap().push("begun");
    sleep(SECOND * 3).await;
    steps.lock().unwrap().push("done");
}

/// Like a connection to a program, it reads the body in another task.
async fn upload(State(steps): State<Steps>, request: AxumRequest) -> String {
    let read = async move {
        let body = request.into_body().collect().await.unwrap().to_bytes();
        steps.lock().unwrap().push("read");
        String::from_utf8_lossy(&body).into_owned()
    };
    tokio::spawn(read).await.unwrap()
}

/// The first node owns the key.
async fn start(holding: Holding, deadline: Duration) -> (World, String, Steps) {
    let steps = Steps::default();
    let app = Router::new()
        .route("/work/{key}", post(work))
        .route("/guarded/{key}", post(|_: Shard, steps| work(steps)))
        .route("/upload/{key}", post(upload))
        .with_state(steps.clone());
    let world = World::start_with(
        || app.clone(),
        |layer| {
            layer
                .deadline(deadline)
                .manage_streams()
                .hold_requests(holding)
        },
    );
    let world = world.await;
    let key = world.key_of(0);
    (world, key, steps)
}

/// Returns when the request has reached its handler.
async fn send(
    world: &World,
    origin: usize,
    path: String,
    body: Body,
) -> JoinHandle<Response<Body>> {
    let request = Request::post(path).body(body).unwrap();
    let response = tower::Service::call(&mut world.nodes[origin].app.clone(), request);
    let response = tokio::spawn(async { response.await.unwrap() });
    sleep(SECOND / 10).await;
    response
}

#[test]
fn s6b_a_request_is_held_while_the_lease_is_out_and_then_continues() {
    for holding in [Holding::Always, Holding::UnlessGuardIsUsed] {
        simulate(async {
            let (world, key, steps) = start(holding, SECOND * 30).await;
            let local = send(&world, 0, format!("/work/{key}"), body("")).await;
            let forwarded = send(&world, 1, format!("/work/{key}"), body("")).await;
            let (pieces, stream) = open_body();
            let uploading = send(&world, 0, format!("/upload/{key}"), stream).await;
            without_quorum(&world, async {
                pieces.send(Frame::data("late".into())).unwrap();
                drop(pieces);
                // Longer than a stream is held.
                sleep(SECOND * 6).await;
                assert_eq!(*steps.lock().unwrap(), ["begun"; 2]);
            })
            .await;
            for request in [local, forwarded] {
                assert_eq!(request.await.unwrap().status(), StatusCode::OK);
            }
            assert_eq!(text(uploading.await.unwrap()).await, "late");
            assert_eq!(steps.lock().unwrap().len(), 5, "each has run once");
        });
    }
}

#[test]
fn s6b_a_held_request_never_continues_once_its_shard_has_moved() {
    simulate(async {
        let (world, key, steps) = start(Holding::Always, SECOND * 30).await;
        let request = send(&world, 0, format!("/work/{key}"), body("")).await;
        let owner = world.nodes[0].cluster.environment();
        owner.pause();
        sleep(SECOND).await;
        owner.resume();
        assert_eq!(request.await.unwrap().status(), StatusCode::BAD_GATEWAY);
        sleep(SECOND * 5).await;
        assert_eq!(*steps.lock().unwrap(), ["begun"]);
    });
}

#[test]
fn s6b_a_held_request_ends_at_its_deadline() {
    simulate(async {
        let (world, key, steps) = start(Holding::Always, SECOND * 4).await;
        let request = send(&world, 0, format!("/work/{key}"), body("")).await;
        without_quorum(&world, async {
            let status = request.await.unwrap().status();
            assert_eq!(status, StatusCode::GATEWAY_TIMEOUT);
        })
        .await;
        sleep(SECOND * 5).await;
        assert_eq!(*steps.lock().unwrap(), ["begun"]);
    });
}

#[test]
fn s6b_expiry_stays_final_for_a_handler_that_has_its_guard() {
    for (holding, route) in [
        (Holding::UnlessGuardIsUsed, "guarded"),
        (Holding::Never, "work"),
    ] {
        simulate(async {
            let (world, key, steps) = start(holding, SECOND * 30).await;
            let local = send(&world, 0, format!("/{route}/{key}"), body("")).await;
            let forwarded = send(&world, 1, format!("/{route}/{key}"), body("")).await;
            without_quorum(&world, async { assert!(local.is_finished()) }).await;
            for request in [local, forwarded] {
                assert_eq!(request.await.unwrap().status(), StatusCode::BAD_GATEWAY);
            }
            assert_eq!(*steps.lock().unwrap(), ["begun"; 2]);
        });
    }
}
