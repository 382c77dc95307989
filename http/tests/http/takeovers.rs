//! Forwarded streams whose owner fails (rule C7a).

use axum::Router;
use funk_http::{Body, ShardLayer};
use futures_util::future::join_all;
use futures_util::{SinkExt, StreamExt};
use http_body_util::BodyExt;
use tokio::time::{Instant, sleep, timeout};
use tokio_tungstenite::tungstenite::Message;

use crate::managed::{EVENTS, Echoed, GRPC, SECOND, close_code, connect, drain, start};
use crate::world::{World, simulate};

/// Failures of the first node that close no connection.
const FAILURES: [fn(&World); 2] = [
    |world| world.nodes[0].cluster.environment().pause(),
    |world| world.network.isolate(world.nodes[0].cluster.local_addr()),
];
const LAYERS: [fn(ShardLayer) -> ShardLayer; 2] = [ShardLayer::manage_streams, |layer| layer];
/// More than the window between two nodes, so that its end waits on the owner.
const LARGE_BYTES: usize = 500_000;

/// Runs a check, which must end soon after another node serves the key.
async fn soon_after_takeover(world: &World, key: &str, check: impl Future<Output = ()>) {
    let response = world.nodes[1].get(&format!("/other/{key}")).await;
    assert_ne!(response.headers()["funk-owner"], "n1");
    timeout(SECOND / 2, check).await.expect("a stream is open");
}

#[test]
fn c7a_websockets_get_1012_one_after_another_when_another_node_serves_their_key() {
    for fail in FAILURES {
        for layer in LAYERS {
            simulate(async {
                let (world, key, _) = start(layer).await;
                let connecting = (0..20).map(|_| connect(&world.nodes[1], &key));
                let mut sockets = join_all(connecting).await;
                fail(&world);
                sockets[0].send(Message::text("lost")).await.unwrap();
                let closed = join_all(sockets.iter_mut().map(async |socket| {
                    assert_eq!(close_code(socket).await, Some(1012));
                    Instant::now()
                }));
                soon_after_takeover(&world, &key, async {
                    let closed = closed.await;
                    assert!(closed.iter().min() < closed.iter().max());
                })
                .await;
            });
        }
    }
}

#[test]
fn c7a_a_websocket_gets_1012_when_its_owner_is_killed() {
    simulate(async {
        let (mut world, key, _) = start(ShardLayer::manage_streams).await;
        let mut socket = connect(&world.nodes[1], &key).await;
        world.kill(0).await;
        let check = async { assert_eq!(close_code(&mut socket).await, Some(1012)) };
        soon_after_takeover(&world, &key, check).await;
    });
}

#[test]
fn c7a_responses_end_as_in_a_planned_move_and_none_looks_complete() {
    for fail in FAILURES {
        for (layer, is_managed) in LAYERS.into_iter().zip([true, false]) {
            simulate(async {
                let (world, key, _) = start(layer).await;
                let (origin, event) = (&world.nodes[1], b"data: 1\n\n");
                let open = |kind, first| Echoed::open(origin, &key, kind, first);
                let mut events = open(EVENTS, event).await;
                let mut messages = open(GRPC, b"\0\0\0\0\x01a\0\0\0\0\x01b").await;
                let cut = [
                    open(EVENTS, b"data: 1").await,
                    open("text/plain", event).await,
                    Echoed::open_as(("POST", EVENTS), origin, &key, EVENTS, event).await,
                ];
                fail(&world);
                soon_after_takeover(&world, &key, async {
                    let cut = join_all(cut.map(async |mut cut| cut.rest().await));
                    let (events, messages, cut) = tokio::join!(events.rest(), messages.rest(), cut);
                    assert_eq!(events, is_managed.then(|| ("".into(), None)));
                    assert_eq!(messages, Some(("".into(), Some("14".to_owned()))));
                    assert_eq!(cut, [None, None, None]);
                })
                .await;
            });
        }
    }
}

#[test]
fn c7a_nothing_closes_while_the_shard_keeps_its_epoch() {
    simulate(async {
        let (mut world, key, _) = start(ShardLayer::manage_streams).await;
        let mut socket = connect(&world.nodes[1], &key).await;
        let mut events = Echoed::open(&world.nodes[1], &key, EVENTS, b"data: 1\n\n").await;
        // Other shards move, and then no quorum can replace the paused owner.
        world.kill(2).await;
        sleep(SECOND * 5).await;
        let owner = world.nodes[0].cluster.environment();
        owner.pause();
        socket.send(Message::text("kept")).await.unwrap();
        assert!(timeout(SECOND, events.rest()).await.is_err());
        owner.resume();
        assert_eq!(socket.next().await.unwrap().unwrap(), Message::text("kept"));
        events.send(b"data: 2\n\n");
        assert_eq!(events.next().await, "data: 2\n\n");
    });
}

/// A response that is complete on its owner, and unread when the shard has moved.
async fn handed_over() -> (World, Body) {
    let world = World::start(|| Router::new().fallback(async || vec![0u8; LARGE_BYTES])).await;
    let path = format!("/large/{}", world.key_of(0));
    let download = world.nodes[1].get(&path).await.into_body();
    drain(&world).await;
    (world, download)
}

#[test]
fn c7a_a_slow_client_gets_all_of_a_response_that_was_complete_before_the_move() {
    simulate(async {
        let ((_world, mut download), mut received) = (handed_over().await, 0);
        while let Some(frame) = download.frame().await {
            received += frame.unwrap().into_data().unwrap().len();
            sleep(SECOND).await;
        }
        assert_eq!(received, LARGE_BYTES);
    });
}

#[test]
fn c7a_an_owner_that_has_handed_over_may_be_silent_for_longer() {
    for (pause, expected) in [(SECOND, Some(LARGE_BYTES)), (SECOND * 4, None)] {
        simulate(async {
            let (world, download) = handed_over().await;
            let owner = world.nodes[0].cluster.environment();
            owner.pause();
            let (body, ()) = tokio::join!(download.collect(), async {
                sleep(pause).await;
                owner.resume();
            });
            assert_eq!(body.ok().map(|body| body.to_bytes().len()), expected);
        });
    }
}
