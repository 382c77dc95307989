//! What ends a request before its response begins, and what does not. Node 0 owns the key; node 1 forwards.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::routing::any;
use bytes::Bytes;
use funk_http::internal::proxy::Chosen;
use funk_http::{Body, BoxError, EXECUTED};
use futures_util::{StreamExt, stream};
use http::{Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt;

use crate::failures::Busy;
use crate::world::{World, body, header, simulate, text};

const DEADLINE: Duration = Duration::from_secs(2);
const GRPC: &str = "application/grpc";

/// The count is that of the handlers that are running.
async fn start() -> (World, String, Arc<AtomicUsize>) {
    let busy = Arc::<AtomicUsize>::default();
    let app = || {
        let (hanging, reading) = (busy.clone(), busy.clone());
        let hang = async move || {
            let _busy = Busy::new(&hanging);
            pending::<()>().await
        };
        let count = async move |body: Bytes| {
            let _busy = Busy::new(&reading);
            sleep(DEADLINE / 2).await;
            body.len().to_string()
        };
        let slow = async || {
            sleep(DEADLINE * 3).await;
            "late"
        };
        let breaks = async || {
            let frames = stream::iter([Ok("first"), Err(BoxError::from("broken"))]);
            let frames = frames.then(async |frame| {
                sleep(Duration::from_millis(100)).await;
                frame
            });
            (
                [("content-type", GRPC)],
                axum::body::Body::from_stream(frames),
            )
        };
        Router::new()
            .route("/hang", any(hang.clone()))
            .route("/hang/{key}", any(hang))
            .route("/count/{key}", any(count))
            .route("/slow/{key}", any(slow))
            .route("/breaks/{key}", any(breaks))
    };
    let world = World::start_with(app, |layer| layer.deadline(DEADLINE)).await;
    let key = world.key_of(0);
    (world, key, busy)
}

fn post(path: &str, kind: &str) -> http::request::Builder {
    Request::post(path).header("content-type", kind)
}

/// Four pieces of this size, at intervals of three quarters of the deadline.
fn trickle(bytes: usize) -> impl futures_util::Stream<Item = Result<Frame<Bytes>, BoxError>> {
    stream::iter(0..4).then(move |_| async move {
        sleep(DEADLINE * 3 / 4).await;
        Ok(Frame::data(vec![b'x'; bytes].into()))
    })
}

#[test]
fn an_upload_that_makes_progress_is_not_cut_off() {
    simulate(async {
        let (world, key, _) = start().await;
        for asked in &world.nodes[..2] {
            // Buffered, streamed because of its length, and streamed for want of one.
            for (method, bytes, has_length) in [
                ("PUT", 1, true),
                ("POST", 1, true),
                ("PUT", 20_000, true),
                ("POST", 1, false),
            ] {
                let mut request = Request::builder()
                    .method(method)
                    .uri(format!("/count/{key}"));
                if has_length {
                    request = request.header("content-length", bytes * 4);
                }
                let request = request.body(StreamBody::new(trickle(bytes)).boxed_unsync());
                assert_eq!(
                    text(asked.ask(request.unwrap()).await).await,
                    (bytes * 4).to_string()
                );
            }
        }
    });
}

#[test]
fn an_upload_that_stalls_times_out_and_its_handler_is_dropped_first() {
    simulate(async {
        let (world, key, busy) = start().await;
        for asked in &world.nodes[..2] {
            for path in ["hang", "count"] {
                let upload: Body =
                    StreamBody::new(trickle(1).chain(stream::pending())).boxed_unsync();
                let begun = Instant::now();
                let response = asked
                    .ask(
                        Request::post(format!("/{path}/{key}"))
                            .body(upload)
                            .unwrap(),
                    )
                    .await;
                assert_eq!(response.status(), StatusCode::GATEWAY_TIMEOUT);
                assert_eq!(busy.load(Ordering::SeqCst), 0);
                assert!(begun.elapsed() <= DEADLINE * 9 / 2, "{:?}", begun.elapsed());
            }
        }
    });
}

#[test]
fn a_grpc_call_without_a_deadline_lasts() {
    simulate(async {
        let (world, key, _) = start().await;
        for asked in &world.nodes[..2] {
            let request = post(&format!("/slow/{key}"), GRPC).body(body("x"));
            assert_eq!(text(asked.ask(request.unwrap()).await).await, "late");
        }
    });
}

#[test]
fn a_grpc_call_without_a_deadline_does_not_wait_for_an_owner_for_ever() {
    simulate(async {
        let (mut world, key, _) = start().await;
        world.kill(0).await;
        world.kill(0).await;
        sleep(DEADLINE).await;
        let request = post(&format!("/slow/{key}"), GRPC).body(body("x"));
        let response = world.nodes[0].ask(request.unwrap()).await;
        assert_eq!(response.headers()["grpc-status"], "14");
    });
}

#[test]
fn a_call_without_a_deadline_ends_with_its_origin_or_its_owner() {
    for dies in [0, 1] {
        simulate(async {
            let (mut world, key, busy) = start().await;
            let request = post(&format!("/hang/{key}"), GRPC).body(body("x")).unwrap();
            let call = tokio::spawn(world.nodes[1].app.clone().oneshot(request));
            sleep(DEADLINE * 3).await;
            assert_eq!(busy.load(Ordering::SeqCst), 1);
            world.kill(dies).await;
            let response = call.await.unwrap().unwrap();
            assert_eq!(response.headers()["grpc-status"], "2");
            assert_eq!(header(&response, &EXECUTED), "maybe");
            sleep(DEADLINE * 3).await;
            assert_eq!(busy.load(Ordering::SeqCst), 0);
        });
    }
}

#[test]
fn grpc_timeout_lifts_the_deadline_only_for_grpc() {
    simulate(async {
        let (world, key, _) = start().await;
        for asked in &world.nodes[..2] {
            for (kind, status) in [
                (GRPC, 200),
                ("text/plain", 504),
                ("application/grpc-web", 200),
            ] {
                let request = post(&format!("/slow/{key}"), kind).header("grpc-timeout", "1H");
                let response = asked.ask(request.body(body("x")).unwrap()).await;
                assert_eq!(response.status(), status, "{kind}");
                assert_eq!(text(response).await == "late", kind == GRPC);
            }
        }
    });
}

#[test]
fn a_request_can_have_a_deadline_of_its_own() {
    simulate(async {
        let (world, key, _) = start().await;
        for asked in &world.nodes[..2] {
            let chosen = Chosen::new(Some(key.clone().into()), DEADLINE * 20, None);
            let response = asked.ask_with(&format!("/slow/{key}"), chosen).await;
            assert_eq!(text(response).await, "late");
        }
    });
}

#[test]
fn a_request_without_a_key_has_the_deadline_too() {
    simulate(async {
        let (world, _, busy) = start().await;
        assert_eq!(
            world.nodes[0].get("/hang").await.status(),
            StatusCode::GATEWAY_TIMEOUT
        );
        assert_eq!(busy.load(Ordering::SeqCst), 0);
    });
}

#[test]
fn the_handler_is_dropped_when_its_client_leaves() {
    simulate(async {
        let (world, key, busy) = start().await;
        for asked in &world.nodes[..2] {
            // Also after the request has been resumed several times.
            for (kind, waits) in [
                ("text/plain", DEADLINE / 8),
                (GRPC, DEADLINE * 3 + DEADLINE / 8),
            ] {
                let request = post(&format!("/hang/{key}"), kind).body(body("x")).unwrap();
                let mut call = Box::pin(asked.ask(request));
                assert!(timeout(waits, &mut call).await.is_err());
                assert_eq!(busy.load(Ordering::SeqCst), 1);
                drop(call);
                sleep(DEADLINE / 8).await;
                assert_eq!(busy.load(Ordering::SeqCst), 0, "{kind}");
            }
        }
    });
}

#[test]
fn a_grpc_stream_that_breaks_ends_with_a_status() {
    simulate(async {
        let (world, key, _) = start().await;
        for asked in &world.nodes[..2] {
            let request = post(&format!("/breaks/{key}"), GRPC).body(body("x"));
            let response = asked.ask(request.unwrap()).await;
            let body = response.into_body().collect().await.unwrap();
            assert_eq!(body.trailers().unwrap()["grpc-status"], "14");
            assert_eq!(body.to_bytes(), "first");
        }
    });
}

#[test]
fn a_grpc_web_client_gets_a_status_of_its_own_protocol() {
    simulate(async {
        let (world, key, _) = start().await;
        let request = post(&format!("/hang/{key}"), "application/grpc-web+proto")
            .header("grpc-timeout", "1S");
        let response: Response<Body> = world.nodes[1].ask(request.body(body("x")).unwrap()).await;
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["content-type"], "application/grpc-web");
        assert_eq!(response.headers()["grpc-status"], "4");
    });
}

#[test]
fn calls_without_a_deadline_leave_room_for_other_requests() {
    simulate(async {
        let (world, key, busy) = start().await;
        let hang = || {
            let request = post(&format!("/hang/{key}"), GRPC).body(body("")).unwrap();
            world.nodes[1].app.clone().oneshot(request)
        };
        let _calls: Vec<_> = (0..1_536).map(|_| tokio::spawn(hang())).collect();
        while busy.load(Ordering::SeqCst) < 1_536 {
            sleep(Duration::from_millis(10)).await;
        }
        let rejected = hang().await.unwrap();
        assert_eq!(rejected.headers()["grpc-status"], "14");
        assert_eq!(header(&rejected, &EXECUTED), "no");
        assert_eq!(
            text(world.nodes[1].get(&format!("/count/{key}")).await).await,
            "0"
        );
    });
}
