//! Requests that nobody should send, and far too many of them.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::Request as AxumRequest;
use axum::routing::{any, post};
use bytes::Bytes;
use funk::NodeState;
use funk_http::{BoxError, EXECUTED, Shard};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::{iter, once};
use http::{Request, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::sync::Notify;

use crate::world::{World, body, header, simulate, text};

const PART: usize = 1 << 20;
const PARTS: usize = 1 << 10;
/// Parts of a body that may be on their way between two nodes: what the windows of the streams allow.
const MAX_ON_THE_WAY: usize = 64;
/// Bytes of bodies that a node keeps for requests that wait; the rest stays with their senders.
const MAX_KEPT: usize = 64 << 20;

#[test]
fn a_body_of_a_gigabyte_goes_through_and_is_nowhere_kept() {
    simulate(async {
        let read = Arc::new(AtomicUsize::new(0));
        let length = |read: Arc<AtomicUsize>| {
            async move |request: AxumRequest| {
                let mut parts = request.into_body().into_data_stream();
                while let Some(part) = parts.next().await {
                    read.fetch_add(part.unwrap().len(), Ordering::SeqCst);
                }
                read.load(Ordering::SeqCst).to_string()
            }
        };
        let app = || Router::new().route("/length/{key}", post(length(read.clone())));
        let world = World::start(app).await;
        let part = Bytes::from(vec![b'x'; PART]);
        let parts = iter(0..PARTS).map(move |n| {
            let ahead = n - read.load(Ordering::SeqCst) / PART;
            assert!(ahead < MAX_ON_THE_WAY, "{ahead} parts are on their way");
            Ok::<_, BoxError>(Frame::data(part.clone()))
        });
        let request = Request::post(format!("/length/{}", world.key_of(0)));
        let request = request.body(StreamBody::new(parts).boxed_unsync());
        let response = world.nodes[1].ask(request.unwrap()).await;
        assert_eq!(text(response).await, (PART * PARTS).to_string());
    });
}

#[test]
fn an_upload_that_stalls_ends_with_its_deadline() {
    simulate(async {
        let app = || {
            let handler = async |request: AxumRequest| {
                let body = request.into_body().collect().await.unwrap();
                body.to_bytes().len().to_string()
            };
            Router::new().route("/length/{key}", post(handler))
        };
        let world = World::start(app).await;
        let key = world.key_of(0);
        for asked in &world.nodes {
            let begin =
                once(async { Ok::<_, BoxError>(Frame::data(Bytes::from_static(b"begin"))) });
            let stalls = begin.chain(once(pending()));
            let request = Request::post(format!("/length/{key}"))
                .header("content-length", 1_u64 << 30)
                .body(StreamBody::new(stalls).boxed_unsync());
            let response = asked.ask(request.unwrap()).await;
            assert_eq!(response.status(), StatusCode::GATEWAY_TIMEOUT);
            assert_eq!(header(&response, &EXECUTED), "maybe");
        }
    });
}

#[test]
#[ignore = "a drill on the wall clock: .ci/run drills"]
fn ten_thousand_requests_for_a_shard_that_moves_wait_and_hold_up_nobody_else() {
    simulate(async {
        let holds = Arc::new(Notify::new());
        let app = || {
            let holds = holds.clone();
            let hold = async move |_shard: Shard| {
                holds.notify_one();
                pending::<()>().await
            };
            let length = async |body: Bytes| body.len().to_string();
            Router::new()
                .route("/hold/{key}", any(hold))
                .route("/carts/{key}", any(length))
        };
        let world = World::start(app).await;
        let (moves, stays) = (world.key_of(0), world.key_of(2));
        let drained = world.nodes[0].cluster.node_id();
        let holder = format!("/hold/{moves}");
        let holder = world.nodes[0].get(&holder);
        let drain = async {
            holds.notified().await;
            world.nodes[1].cluster.drain(drained).await.unwrap();
        };
        // Together more than a node keeps for requests that wait.
        let content = Bytes::from(vec![b'x'; 8_000]);
        let crowd = async {
            while world.nodes[1].cluster.pending_map().is_none() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let read = Arc::new(AtomicUsize::new(0));
            let ask = async |_| {
                let read = read.clone();
                let counted = body(content.clone()).map_frame(move |frame| {
                    read.fetch_add(frame.data_ref().map_or(0, Bytes::len), Ordering::SeqCst);
                    frame
                });
                let request = Request::post(format!("/carts/{moves}")).body(counted.boxed_unsync());
                let response = world.nodes[1].ask(request.unwrap()).await;
                (response.status(), text(response).await)
            };
            let answers = join_all((0..10_000).map(ask));
            let others = async {
                tokio::time::sleep(Duration::from_millis(100)).await;
                assert!(world.nodes[1].cluster.pending_map().is_some());
                let kept = read.load(Ordering::SeqCst);
                assert!((1..=MAX_KEPT).contains(&kept), "{kept} bytes are kept");
                for asked in &world.nodes {
                    let path = format!("/carts/{stays}");
                    let response = asked.get(&path);
                    let response = tokio::time::timeout(Duration::from_secs(1), response).await;
                    assert_eq!(response.unwrap().status(), StatusCode::OK);
                    assert_eq!(asked.cluster.state(), NodeState::Resharding);
                }
            };
            tokio::join!(answers, others).0
        };
        let (_, (), answers) = tokio::join!(holder, drain, crowd);
        for (status, text) in answers {
            assert_eq!((status, text.as_str()), (StatusCode::OK, "8000"));
        }
    });
}
