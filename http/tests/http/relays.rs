//! Requests between two followers whose link is cut.

use std::time::Duration;

use axum::Router;
use axum::extract::ws::WebSocketUpgrade;
use axum::routing::{any, post};
use bytes::Bytes;
use funk::Role;
use funk_http::{BoxError, OWNER, WHOLE_BYTES};
use futures_util::{SinkExt, StreamExt, stream};
use http::Request;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::Message;
use tower::ServiceExt;

use crate::world::{Node, World, body, header, keys_of, simulate, text};

fn app() -> Router {
    let echo_socket = |upgrade: WebSocketUpgrade| async {
        upgrade.on_upgrade(|mut socket| async move {
            while let Some(Ok(message)) = socket.recv().await {
                let _ = socket.send(message).await;
            }
        })
    };
    Router::new()
        .route("/echo/{key}", post(|body: Bytes| async { body }))
        .route("/socket/{key}", any(echo_socket))
}

/// Cuts the link between the followers. Returns them, and a key of the second.
fn cut_followers(world: &World) -> (&Node, &Node, String) {
    let nodes = world.nodes.iter();
    let mut followers = nodes.filter(|node| node.cluster.role() == Role::Follower);
    let (origin, owner) = (followers.next().unwrap(), followers.next().unwrap());
    let addr = |node: &Node| node.cluster.local_addr();
    world.network.cut(addr(origin), addr(owner));
    (origin, owner, keys_of(&owner.cluster).next().unwrap())
}

#[test]
fn small_and_streamed_bodies_are_relayed() {
    // Each is the first request after the cut once.
    for sizes in [[10, 4 * WHOLE_BYTES], [4 * WHOLE_BYTES, 10]] {
        simulate(async {
            let world = World::start(app).await;
            let (origin, owner, key) = cut_followers(&world);
            for size in sizes {
                let sent = "x".repeat(size);
                let request = Request::post(format!("/echo/{key}")).header("content-length", size);
                let response = origin.ask(request.body(body(sent.clone())).unwrap()).await;
                assert_eq!(response.status(), 200);
                assert_eq!(header(&response, &OWNER), owner.cluster.node_id().as_str());
                assert!(text(response).await == sent);
            }
        });
    }
}

/// Uploads two large pieces, with a pause between them. Returns the status.
async fn upload_with_pause(origin: &Node, key: &str, second: Result<usize, &'static str>) -> u16 {
    let piece = |size| Frame::data(Bytes::from(vec![b'x'; size]));
    let first = stream::iter([Ok(piece(2 * WHOLE_BYTES))]);
    let second = stream::once(async move {
        tokio::time::sleep(Duration::from_secs(2)).await;
        second.map(piece).map_err(BoxError::from)
    });
    let upload = StreamBody::new(first.chain(second)).boxed_unsync();
    let request = Request::post(format!("/echo/{key}")).body(upload).unwrap();
    origin.ask(request).await.status().as_u16()
}

#[test]
fn c7b_an_upload_that_breaks_between_nodes_is_not_the_clients_mistake() {
    simulate(async {
        let world = World::start(app).await;
        let (origin, owner) = (&world.nodes[0], &world.nodes[1]);
        let key = world.key_of(1);
        let by_client = upload_with_pause(origin, &key, Err("the client's chunk is malformed"));
        assert_eq!(by_client.await, 400);
        let cut = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let addr = |node: &Node| node.cluster.local_addr();
            world.network.break_streams(addr(origin), addr(owner));
        };
        let (status, ()) = tokio::join!(upload_with_pause(origin, &key, Ok(10)), cut);
        assert_eq!(status, 502);
    });
}

#[test]
fn a_websocket_is_relayed_and_outlasts_the_cut() {
    simulate(async {
        let world = World::start(app).await;
        let (origin, owner, key) = cut_followers(&world);
        let (client, server) = tokio::io::duplex(4_096);
        let app = origin.app.clone();
        let service = service_fn(move |request| app.clone().oneshot(request));
        let connection = http1::Builder::new().serve_connection(TokioIo::new(server), service);
        let environment = origin.cluster.environment();
        environment.spawn(connection.with_upgrades());
        let connected = client_async(format!("ws://shop/socket/{key}"), client).await;
        let (mut socket, response) = connected.unwrap();
        assert_eq!(response.headers()[OWNER], owner.cluster.node_id().as_str());
        for said in ["during the cut", "after it"] {
            socket.send(Message::text(said)).await.unwrap();
            assert_eq!(socket.next().await.unwrap().unwrap(), Message::text(said));
            world.network.heal_all();
            environment.sleep(std::time::Duration::from_secs(5)).await;
        }
        assert_eq!(origin.cluster.status().warnings, [""; 0]);
    });
}
